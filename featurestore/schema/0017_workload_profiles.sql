-- The resource profile and class of each workload. Amounts are the 90th percentile of one pod's usage.

CREATE TABLE workload_profiles (
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL,
    dominant VARCHAR NOT NULL, cpu VARCHAR NOT NULL, memory VARCHAR NOT NULL, network VARCHAR NOT NULL,
    disk VARCHAR NOT NULL,
    cpu_cores DOUBLE, memory_bytes DOUBLE, network_bytes_per_s DOUBLE, disk_bytes_per_s DOUBLE
);
