-- The measured value, where latency_sum_s has been adjusted to the workload's usual mix of requests.
ALTER TABLE windows ADD COLUMN unadjusted_latency_sum_s DOUBLE;
-- That mix as JSON. NULL if the latency metric names no operations.
ALTER TABLE workloads ADD COLUMN request_mix VARCHAR;
