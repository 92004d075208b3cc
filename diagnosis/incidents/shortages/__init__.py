"""When a node ran short of a resource, and which exits that explains."""
