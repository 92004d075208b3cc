"""Feature engineering: from stored records to activation arrays, exposures, design matrices and profiles.

An activation is one execution of a function, and its co-runners are the activations that overlap it on its node. The
function whose duration is modelled is the victim. A code is an index into a list of names, such as the functions.
"""
