-- Checkpoints for incremental training, as Arrow streams. The kinds are head (JSON header), point, aged, current,
-- predictions and step. Steps are numbered in time order, and each contains the statistics of a block of days.

CREATE TABLE folded (
    cluster VARCHAR NOT NULL, kind VARCHAR NOT NULL, number INTEGER NOT NULL, part INTEGER NOT NULL,
    since BIGINT NOT NULL, until BIGINT NOT NULL, "rows" DOUBLE NOT NULL,     -- microseconds; 0 unless kind is step
    body BLOB NOT NULL
);
