"""The types that all rules share: the request, the advice, candidate sets and scores."""
