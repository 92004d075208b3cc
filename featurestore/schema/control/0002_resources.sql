-- The resource tree of hierarchical APIs. Each item is identified by its path and refers to its parent.

CREATE TABLE resources (
    path TEXT PRIMARY KEY,           -- such as projects/p1/composite-apps/ca1/v1
    parent TEXT REFERENCES resources (path),
    collection TEXT NOT NULL,        -- the path without the item's own name
    body TEXT NOT NULL,              -- JSON
    updated INTEGER NOT NULL,
    revision INTEGER NOT NULL        -- starts at 1 and increases with each update
) STRICT;

CREATE INDEX resources_by_collection ON resources (collection, path);
CREATE INDEX resources_by_parent ON resources (parent);
