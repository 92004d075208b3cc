"""The randomised trial that measures whether the advice helps: its records and their analysis."""
