-- Waiting for every pod, and the account of the lost time.
ALTER TABLE windows ADD COLUMN io_pressure DOUBLE;
ALTER TABLE windows ADD COLUMN node_busy_ratio DOUBLE;
ALTER TABLE window_pairs ADD COLUMN added_wait DOUBLE;
ALTER TABLE window_pairs ADD COLUMN wait_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN latency_crowding_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN latency_unexplained_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN wait_crowding_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN wait_unexplained_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN wait_cpu_limit_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN wait_own_threads_s_per_day DOUBLE;
ALTER TABLE workload_assessments ADD COLUMN wait_memory_s_per_day DOUBLE;
