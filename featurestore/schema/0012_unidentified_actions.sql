-- The name for action pods of an unknown function used to be one that any pod could take through its owner.
UPDATE placements SET workload = namespace || '/pods/(unidentified-actions)'
WHERE workload = namespace || '/pods/unidentified-actions' AND starts_with(pod, 'wsk');

UPDATE windows SET workload = split_part(pod, '/', 1) || '/pods/(unidentified-actions)'
WHERE workload = split_part(pod, '/', 1) || '/pods/unidentified-actions' AND contains(pod, '/wsk');
