"""Programs for maintainers: generators of documents and manifests, and recorders of real clusters."""
