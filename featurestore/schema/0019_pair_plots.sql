-- The plot data of a model's top findings, as the JSON of featurestore.evaluation.pair_plots.PairPlot.

CREATE TABLE pair_plots (
    model VARCHAR NOT NULL, cluster VARCHAR NOT NULL, victim VARCHAR NOT NULL, aggressor VARCHAR NOT NULL,
    document VARCHAR NOT NULL
);
