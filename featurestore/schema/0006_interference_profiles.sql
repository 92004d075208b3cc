CREATE TABLE interference_profiles ( -- see INTERFERENCE_PROFILES in featurestore/schemas.py
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, workload VARCHAR NOT NULL, interference_class VARCHAR NOT NULL,
    slowdown_caused DOUBLE, slowdown_suffered DOUBLE, caused_through VARCHAR, suffered_through VARCHAR,
    class_source VARCHAR, class_reason VARCHAR
);
