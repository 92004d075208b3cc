"""The forms in which a change reaches its object: a command, a patch for its manager, or Helm values."""
