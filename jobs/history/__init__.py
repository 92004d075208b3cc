"""The jobs that fill, train on, export and back up the stored history.

The service fits the windows about once an hour, and then assesses a week. A collection measures only the new minutes,
and assesses only if `news` finds a reason.
"""
