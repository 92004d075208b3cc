"""Trials, which measure the benefit of the advice.

`lifecycle` saves a trial in the control store, which replicas copy. The webhook draws an arm with `assignment`, and
the enrolment reaches the store with its decision. After each collection, `guardrail` confirms the enrolments with the
API server, analyses the trial (`interference.trial`), and halts it if the result shows harm.
"""
