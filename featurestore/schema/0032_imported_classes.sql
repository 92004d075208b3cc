-- The class that a user has imported for a function. All rows of a function that have a class agree.
ALTER TABLE declared_profiles ADD COLUMN interference_class VARCHAR;
