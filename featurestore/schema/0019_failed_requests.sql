-- The number of requests that failed in the window, which `requests` does not include. NULL if it is unknown.
ALTER TABLE windows ADD COLUMN failed_requests DOUBLE;
