"""Presentation of findings and trials: terminal text, and the HTML that the reports and the web UI share."""
