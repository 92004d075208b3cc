"""Files, storage and HTTP API for hardware intents, which declare the hardware that an application needs.

``hpa`` stands for Hardware Platform Awareness. It is unrelated to the Horizontal Pod Autoscaler.
"""
