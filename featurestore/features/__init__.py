"""Feature engineering: from stored records to activation arrays, exposures, design matrices and profiles."""
