-- Settings and documents submitted by users. Times are epoch microseconds in UTC.

CREATE TABLE settings (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;

CREATE TABLE documents (             -- intents, pools and jobs; one document per kind and name
    kind TEXT NOT NULL, name TEXT NOT NULL,
    body TEXT NOT NULL,              -- JSON
    updated INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- starts at 1 and increases with each update
    PRIMARY KEY (kind, name)
) STRICT;
