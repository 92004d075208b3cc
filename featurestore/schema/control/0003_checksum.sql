-- SQLite has no checksums, so the application keeps one: the sum of the CRC-32 of all rows.

CREATE TABLE integrity (
    checksum INTEGER NOT NULL,
    commits INTEGER NOT NULL         -- number of transactions that changed a row
) STRICT;

INSERT INTO integrity VALUES (0, 0);
