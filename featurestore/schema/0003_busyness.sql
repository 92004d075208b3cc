CREATE TABLE busyness (              -- mean concurrency during the last hour of the model's window
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL,
    node VARCHAR NOT NULL, function VARCHAR NOT NULL, running DOUBLE NOT NULL
);
