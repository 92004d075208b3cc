"""Render an outline for a terminal, as Markdown or as HTML, and draw its pictures."""
