-- The SQLite control store. Times are epoch microseconds in UTC.

CREATE TABLE settings (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;

CREATE TABLE documents (             -- intents, pools and jobs; one document per kind and name
    kind TEXT NOT NULL, name TEXT NOT NULL,
    body TEXT NOT NULL,              -- JSON
    updated INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- starts at 1 and increases with each update
    PRIMARY KEY (kind, name)
) STRICT;

CREATE TABLE resources (             -- the resource tree of hierarchical APIs
    path TEXT PRIMARY KEY,           -- such as projects/p1/composite-apps/ca1/v1
    parent TEXT REFERENCES resources (path),
    collection TEXT NOT NULL,        -- the path without the item's own name
    body TEXT NOT NULL,              -- JSON
    updated INTEGER NOT NULL,
    revision INTEGER NOT NULL        -- starts at 1 and increases with each update
) STRICT;

CREATE INDEX resources_by_collection ON resources (collection, path);
CREATE INDEX resources_by_parent ON resources (parent);
