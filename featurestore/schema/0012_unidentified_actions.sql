-- Give the action pods of an unknown function a name that no other pod can take through its owner.
UPDATE placements SET workload = namespace || '/pods/(unidentified-actions)'
WHERE workload = namespace || '/pods/unidentified-actions' AND starts_with(pod, 'wsk');

UPDATE windows SET workload = split_part(pod, '/', 1) || '/pods/(unidentified-actions)'
WHERE workload = split_part(pod, '/', 1) || '/pods/unidentified-actions' AND contains(pod, '/wsk');
