"""The web UI. The server renders each page as HTML, and a small script fetches it with the user's token."""
