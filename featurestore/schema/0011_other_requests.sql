-- Requests other than cpu and memory, as JSON {resource: amount}. NULL: none, or not listed since this migration.

ALTER TABLE placements ADD COLUMN other_requests VARCHAR;
