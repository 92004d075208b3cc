"""Activations, spans and stores for the tests of functions."""
