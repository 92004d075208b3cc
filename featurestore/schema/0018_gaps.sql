-- Time ranges that a source did not deliver completely. A watermark stays before the oldest open gap.

CREATE TABLE gaps (
    cluster VARCHAR NOT NULL, source VARCHAR NOT NULL, scope VARCHAR NOT NULL,
    since TIMESTAMPTZ NOT NULL, until TIMESTAMPTZ NOT NULL,
    reason VARCHAR NOT NULL, message VARCHAR NOT NULL,               -- error code and text; never a secret
    first_seen TIMESTAMPTZ NOT NULL, last_tried TIMESTAMPTZ NOT NULL,
    lost BOOLEAN NOT NULL                                            -- the source never had the data; not retried
);

CREATE TABLE collection_progress (   -- how far collection has gone while an open gap holds the watermark back
    cluster VARCHAR NOT NULL, source VARCHAR NOT NULL, scope VARCHAR NOT NULL, "at" TIMESTAMPTZ NOT NULL
);

ALTER TABLE node_specs ADD COLUMN created TIMESTAMPTZ;               -- NULL: not known
