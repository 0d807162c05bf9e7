-- Shows DuckDB what Varve has in a bucket. docs/analytics.md says how to use it. Before, set what is yours:
--
--   SET VARIABLE bucket = 'data/bucket';           -- or 's3://metrics/some/prefix'
--   SET VARIABLE tenant = 'anonymous';             -- the default
--   SET VARIABLE replica_labels = ['replica'];     -- if you gave Varve --ha.replica-labels
--
-- Then there are, with a column for each label:
--
--   windows('1h', metric), windows('5m', metric)   what the samples of each series and window come to
--   value_counts(metric)                           how many samples of a day had which value, and for how long
--   samples(metric)                                all samples
--   increases(metric)                              by how much a counter rose in each hour
--
-- Run it again after a few hours: days that get late samples are written anew, and what they replace is deleted.

SET TimeZone = 'UTC';
SET VARIABLE folder = concat(
    getvariable('bucket'), '/__varve__/days/', coalesce(getvariable('tenant'), 'anonymous'), '/');

-- A month has a row for each of its days. A manifest is usable if it has each pair of HA twins as one series.
CREATE OR REPLACE TEMP TABLE manifests AS
SELECT filename AS name, d."from" AS starts, d."to" AS ends, d.sources, "table".name AS label_sets,
    CASE "window" WHEN 300_000 THEN '5m' WHEN 3_600_000 THEN '1h' ELSE 'samples' END AS level,
    {expired: len(coalesce(d.expired, [])), revision: coalesce(revision, 0), name: filename} AS version, data,
    list_has_all(coalesce(unpaired, []), list_intersect(coalesce(labels, []), replica_labels)) AS usable
FROM (SELECT coalesce(getvariable('replica_labels'), ['prometheus_replica', '__replica__']) AS replica_labels),
    (SELECT *, unnest(coalesce(days, [{"from": "from", "to": "to", sources: sources, expired: expired}])) AS d
    FROM read_json(getvariable('folder') || '*/????-??-??*.json', filename = true, columns = {
        "from": 'BIGINT', "to": 'BIGINT', "window": 'BIGINT', sources: 'VARCHAR[]', labels: 'VARCHAR[]',
        unpaired: 'VARCHAR[]', expired: 'JSON[]', revision: 'BIGINT', "table": 'STRUCT(name VARCHAR)',
        days: 'STRUCT("from" BIGINT, "to" BIGINT, sources VARCHAR[], expired JSON[])[]',
        data: 'STRUCT(name VARCHAR, "rows" VARCHAR, metrics VARCHAR[])[]'}));

-- Of each time and level, one manifest that has everything: all sources of all others. If there are several, the
-- longest one, and then the youngest version.
CREATE OR REPLACE TEMP TABLE chosen AS
WITH complete AS (
    SELECT m.* FROM manifests m ANTI JOIN manifests o
    ON m.starts < o.ends AND m.ends > o.starts
        AND (o.level = 'samples' OR o.level = m.level AND m.starts <= o.starts AND m.ends >= o.ends)
        AND NOT (m.starts <= o.starts AND m.ends >= o.ends AND list_has_all(m.sources, o.sources))
    WHERE usable)
SELECT m.* FROM complete m ANTI JOIN complete o
ON m.level = o.level AND m.starts < o.ends AND m.ends > o.starts
    AND (o.ends - o.starts, o.version) > (m.ends - m.starts, m.version);

-- Days that must not be read from the files of their month: late samples have made another version of them.
CREATE OR REPLACE TEMP TABLE replaced AS
SELECT getvariable('folder') || unnest(data).name AS filename, to_timestamp(starts / 1000)::DATE AS day
FROM manifests ANTI JOIN chosen USING (name, starts) SEMI JOIN (SELECT name FROM chosen) USING (name);

-- The files of what is asked for.
SET VARIABLE files = (
    SELECT map(list(key), list(files)) FROM (
        SELECT concat_ws(' ', level, file."rows", metric) AS key, list(getvariable('folder') || file.name) AS files
        FROM (SELECT *, unnest(file.metrics) AS metric FROM (SELECT DISTINCT level, unnest(data) AS file FROM chosen))
        GROUP BY key));
SET VARIABLE label_sets = (
    SELECT map(list(level), list(files))
    FROM (SELECT level, list(DISTINCT getvariable('folder') || label_sets) AS files FROM chosen GROUP BY level));

CREATE OR REPLACE TEMP MACRO files_of(key) AS coalesce(
    getvariable('files')[key], error('the bucket has no finished day with ' || key));

-- The labels of each series. One that is absent is an empty text.
CREATE OR REPLACE TEMP MACRO labels_of(of_level) AS TABLE
SELECT series, coalesce(any_value(COLUMNS(* EXCLUDE series)), '')
FROM (SELECT series, unnest(labels) FROM read_parquet(getvariable('label_sets')[of_level], union_by_name = true))
GROUP BY series;

-- Rows have the day (UTC) to which they belong: a time is the end of something, and midnight that of the day before.
CREATE OR REPLACE TEMP MACRO rows_of(of_kind, of_metric) AS TABLE
FROM (SELECT *, epoch_ms(epoch_ms(time) - 1)::DATE AS day
    FROM read_parquet(files_of(of_kind || ' ' || of_metric), union_by_name = true, filename = true))
ANTI JOIN replaced USING (filename, day)
WHERE metric = of_metric;

-- Without NaN, as which Prometheus also marks the end of a series.
CREATE OR REPLACE TEMP MACRO samples(of_metric) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, time, day, value::DOUBLE AS value FROM rows_of('samples', of_metric)) AS r
JOIN labels_of('samples') AS l USING (series)
WHERE NOT isnan(r.value);

CREATE OR REPLACE TEMP MACRO value_counts(of_metric) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, day, value::DOUBLE AS value, count, count * interval_ms / 1000 AS seconds
    FROM rows_of('1h values', of_metric)) AS r
JOIN labels_of('1h') AS l USING (series);

-- Files of series that never fall lack four columns. A sample at midnight has a row of its own, 1 ms later.
CREATE OR REPLACE TEMP MACRO windows_of(of_level, of_metric) AS TABLE
SELECT series, to_timestamp(epoch_ms(time) // 1000) AS time, epoch_ms(epoch_ms(time) - 2)::DATE AS day,
    count, sum, first, first_time, last, last_time, coalesce(min, first) AS min,
    coalesce(max, last) AS max, coalesce(lost, 0) AS lost, coalesce(resets, 0) AS resets, changes, impossible
FROM (FROM rows_of(of_level || ' windows', of_metric) UNION ALL BY NAME
    SELECT 0::DOUBLE AS sum, sum AS first, sum AS last, sum AS min, sum AS max, sum AS lost, 0 AS resets WHERE false)
WHERE count > 0;

CREATE OR REPLACE TEMP MACRO windows(of_level, of_metric) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM windows_of(of_level, of_metric) AS r JOIN labels_of(of_level) AS l USING (series);

-- From the last sample before a window to the last one in it. A counter that fell began anew at 0.
CREATE OR REPLACE TEMP MACRO increases(of_metric) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, time, day, last - first + lost + CASE
        WHEN before IS NULL THEN 0 WHEN first < before THEN first ELSE first - before END AS increase
    FROM (SELECT *, lag(last) OVER (PARTITION BY series ORDER BY last_time) AS before
        FROM windows_of('1h', of_metric))) AS r
JOIN labels_of('1h') AS l USING (series);

-- From when to when there is something, and the days of which there is nothing yet, or not all.
SELECT level, to_timestamp(min(starts) / 1000) AS "from", to_timestamp(max(ends) / 1000) AS "to",
    list(DISTINCT day ORDER BY day) FILTER (day IS NOT NULL) AS missing
FROM (SELECT level, starts, ends, NULL AS day FROM chosen
    UNION ALL
    SELECT l.level, NULL, NULL, to_timestamp(m.starts / 1000)::DATE
    FROM manifests m CROSS JOIN (VALUES ('samples'), ('5m'), ('1h')) AS l(level)
    ANTI JOIN chosen c ON c.level = l.level AND c.starts <= m.starts AND c.ends >= m.ends
    WHERE m.level = 'samples')
GROUP BY level ORDER BY level DESC;
