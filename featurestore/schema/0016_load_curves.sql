-- See featurestore/records/load_curves.py. Both are NULL for a workload without a curve.
ALTER TABLE workload_assessments ADD COLUMN load_curve DOUBLE[];
ALTER TABLE workload_assessments ADD COLUMN cpu_inflation DOUBLE;
