"""Simulators that were written apart from the models. Do not tune on them, or change the order of their draws."""
