"""Small histories of services, and hand-written findings."""
