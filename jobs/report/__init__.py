"""Presentation of findings: terminal text, and the HTML that the scan report and the web UI share."""
