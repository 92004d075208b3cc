"""Readers and validators for the files that ``colocate import`` accepts."""
