"""The columns of a function's factors. They are apart from `schemas`, so that the SQL views need not load Arrow."""

#: The factors with their 90 % intervals, null if the function has too few overlaps. One activation of a function a
#: lengthens those of a function v by about sensitivity[v] * pressure[a]. The mean pressure is 1.
FACTORS = ("sensitivity", "sensitivity_low", "sensitivity_high", "pressure", "pressure_low", "pressure_high")
