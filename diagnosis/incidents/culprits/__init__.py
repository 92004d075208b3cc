"""Whose usage explains a shortage. `blame` decides, from the evidence that the other modules measure."""
