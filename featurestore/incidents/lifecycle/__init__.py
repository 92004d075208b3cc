"""What happened to pods: why they ended, which failed together, and which a rollout replaced."""
