"""Replay recorded history under different placement policies."""
