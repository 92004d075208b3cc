"""What the plan and the webhook win back on busy simulated clusters."""
