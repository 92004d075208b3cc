"""Run the other packages: the settings, the schedule and its jobs, the watches and the controllers.

`assessment` is the one path from evidence to problems and their plan.
"""
