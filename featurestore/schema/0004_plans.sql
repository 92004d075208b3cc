CREATE TABLE plans (                 -- a model's measured findings and their plan, as the JSON of Findings
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, document VARCHAR NOT NULL
);
