"""The exits of pods, their joint failures, and their replacement in rollouts."""
