"""From stored records to activation arrays, exposures and design matrices."""
