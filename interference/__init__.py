"""Learn who slows whom: the estimators for functions and for windows, the profiles and their classifier.

Here are also the training that runs them, the registry of their models, and the analysis of trials.
"""
