-- Large checkpoint blobs are split into 256-byte chunks, because DuckDB rewrites a whole row group on each insert.
-- folded.entry links a row to its chunks. If it is 0, or NULL in rows from earlier versions, the blob is in the row.
-- The table `saving` is a write lease, which allows a model to be written in several transactions.

ALTER TABLE folded ALTER COLUMN body DROP NOT NULL;
ALTER TABLE folded ADD COLUMN entry BIGINT;

CREATE TABLE folded_pieces (
    entry BIGINT NOT NULL, place INTEGER NOT NULL,
    body BLOB NOT NULL USING COMPRESSION uncompressed                -- already packed numeric data
);

CREATE TABLE saving (                -- one row per cluster whose model is being written and is not yet visible
    cluster VARCHAR NOT NULL, model VARCHAR NOT NULL,
    first BIGINT NOT NULL, last BIGINT NOT NULL                      -- range of entries reserved for the writer
);
