-- The table slices lists the slices of both estimators. The next training run moves the rows of window_slices there.
ALTER TABLE slices ADD COLUMN source VARCHAR DEFAULT 'activations';
