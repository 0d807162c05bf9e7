-- Exposes a Varve bucket to DuckDB; see docs/guides/analytics.md. Set these variables first:
--
--   SET VARIABLE bucket = 'data/bucket';         -- or 's3://metrics/some/prefix'
--   SET VARIABLE tenant = 'anonymous';           -- optional
--   SET VARIABLE replica_labels = ['replica'];   -- only if you set --deduplication.replica-label
--
-- The script defines these table macros, each with one column per label:
--
--   aggregates(resolution, metric)   count, sum, min, max, etc. per series and interval ('5m' or '1h')
--   value_counts(metric)             sample count and duration per series, day and value
--   samples(metric)                  raw samples
--   increases(metric)                hourly counter increases
--
-- Rerun it every few hours, because compaction replaces blocks and deletes their old files.

SET TimeZone = 'UTC';
SET VARIABLE prefix = concat(
    getvariable('bucket'), '/__varve__/blocks/', coalesce(getvariable('tenant'), 'anonymous'), '/');

-- One row per block, or per day of a monthly block.
CREATE OR REPLACE TEMP TABLE manifests AS
SELECT filename AS name, d."from" AS min_time, d."to" AS max_time, d.sources, series_table.name AS table_file,
    CASE resolution WHEN 300_000 THEN '5m' WHEN 3_600_000 THEN '1h' ELSE 'raw' END AS resolution,
    {expired: len(coalesce(d.expired, [])), revision: coalesce(revision, 0), name: filename} AS version, data,
    list_has_all(coalesce(single_replica_labels, []), list_intersect(coalesce(labels, []), replica_labels))
        AS deduplicated
FROM (SELECT coalesce(getvariable('replica_labels'), ['prometheus_replica', '__replica__']) AS replica_labels),
    (SELECT *, unnest(coalesce(days, [{"from": "from", "to": "to", sources: sources, expired: expired}])) AS d
    FROM read_json(getvariable('prefix') || '*/????-??-??*.json', filename = true, columns = {
        "from": 'BIGINT', "to": 'BIGINT', resolution: 'BIGINT', sources: 'VARCHAR[]', labels: 'VARCHAR[]',
        single_replica_labels: 'VARCHAR[]', expired: 'JSON[]', revision: 'BIGINT', series_table: 'STRUCT(name VARCHAR)',
        days: 'STRUCT("from" BIGINT, "to" BIGINT, sources VARCHAR[], expired JSON[])[]',
        data: 'STRUCT(name VARCHAR, row_type VARCHAR, metrics VARCHAR[])[]'}));

-- For each time range and resolution, choose one deduplicated block that contains all sources. Prefer the longest
-- block, then the newest version.
CREATE OR REPLACE TEMP TABLE chosen AS
WITH compacted AS (
    SELECT m.* FROM manifests m ANTI JOIN manifests o
    ON m.min_time < o.max_time AND m.max_time > o.min_time
        AND (o.resolution = 'raw'
            OR o.resolution = m.resolution AND m.min_time <= o.min_time AND m.max_time >= o.max_time)
        AND NOT (m.min_time <= o.min_time AND m.max_time >= o.max_time AND list_has_all(m.sources, o.sources))
    WHERE deduplicated)
SELECT m.* FROM compacted m ANTI JOIN compacted o
ON m.resolution = o.resolution AND m.min_time < o.max_time AND m.max_time > o.min_time
    AND (o.max_time - o.min_time, o.version) > (m.max_time - m.min_time, m.version);

-- Days of a monthly block that must be skipped because they were backfilled.
CREATE OR REPLACE TEMP TABLE superseded_days AS
SELECT getvariable('prefix') || unnest(data).name AS filename, to_timestamp(min_time / 1000)::DATE AS day
FROM manifests ANTI JOIN chosen USING (name, min_time) SEMI JOIN (SELECT name FROM chosen) USING (name);

-- Data files by resolution, row type and metric.
SET VARIABLE files = (
    SELECT map(list(key), list(files)) FROM (
        SELECT concat_ws(' ', resolution, file.row_type, metric) AS key,
            list(getvariable('prefix') || file.name) AS files
        FROM (SELECT *, unnest(file.metrics) AS metric
            FROM (SELECT DISTINCT resolution, unnest(data) AS file FROM chosen))
        GROUP BY key));
SET VARIABLE series_tables = (
    SELECT map(list(resolution), list(files))
    FROM (SELECT resolution, list(DISTINCT getvariable('prefix') || table_file) AS files FROM chosen
        GROUP BY resolution));

CREATE OR REPLACE TEMP MACRO data_files(key) AS coalesce(
    getvariable('files')[key], error('no fully compacted block contains ' || key));

-- Labels by series ID. Absent labels are empty strings.
CREATE OR REPLACE TEMP MACRO series_labels(res) AS TABLE
SELECT series, coalesce(any_value(COLUMNS(* EXCLUDE series)), '')
FROM (SELECT series, unnest(labels) FROM read_parquet(getvariable('series_tables')[res], union_by_name = true))
GROUP BY series;

-- Adds the UTC day. Timestamps mark the end of an interval, so midnight belongs to the previous day.
CREATE OR REPLACE TEMP MACRO metric_rows(kind, metric_name) AS TABLE
FROM (SELECT *, epoch_ms(epoch_ms(time) - 1)::DATE AS day
    FROM read_parquet(data_files(kind || ' ' || metric_name), union_by_name = true, filename = true))
ANTI JOIN superseded_days USING (filename, day)
WHERE metric = metric_name;

-- Excludes NaN values, including stale markers.
CREATE OR REPLACE TEMP MACRO samples(metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, time, day, value::DOUBLE AS value FROM metric_rows('raw', metric_name)) AS r
JOIN series_labels('raw') AS l USING (series)
WHERE NOT isnan(r.value);

CREATE OR REPLACE TEMP MACRO value_counts(metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, day, value::DOUBLE AS value, count, count * interval_ms / 1000 AS seconds
    FROM metric_rows('1h distributions', metric_name)) AS r
JOIN series_labels('1h') AS l USING (series);

-- Restores the columns that monotonic files omit, and removes the 1 ms offset of rows for samples at midnight.
CREATE OR REPLACE TEMP MACRO aggregate_rows(res, metric_name) AS TABLE
SELECT series, to_timestamp(epoch_ms(time) // 1000) AS time, epoch_ms(epoch_ms(time) - 2)::DATE AS day,
    count, sum, first, first_time, last, last_time, coalesce(min, first) AS min,
    coalesce(max, last) AS max, coalesce(reset_correction, 0) AS reset_correction,
    coalesce(resets, 0) AS resets, changes, out_of_range
FROM (FROM metric_rows(res || ' aggregates', metric_name) UNION ALL BY NAME
    SELECT 0::DOUBLE AS sum, sum AS first, sum AS last, sum AS min, sum AS max,
        sum AS reset_correction, 0 AS resets WHERE false)
WHERE count > 0;

CREATE OR REPLACE TEMP MACRO aggregates(res, metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM aggregate_rows(res, metric_name) AS r JOIN series_labels(res) AS l USING (series);

-- Measured from the last sample before each interval to the last sample in it, accounting for counter resets.
CREATE OR REPLACE TEMP MACRO increases(metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, time, day, last - first + reset_correction + CASE
        WHEN previous IS NULL THEN 0 WHEN first < previous THEN first ELSE first - previous END AS increase
    FROM (SELECT *, lag(last) OVER (PARTITION BY series ORDER BY last_time) AS previous
        FROM aggregate_rows('1h', metric_name))) AS r
JOIN series_labels('1h') AS l USING (series);

-- Report the available time range at each resolution, and the days that are not fully compacted yet.
SELECT resolution, to_timestamp(min(min_time) / 1000) AS "from", to_timestamp(max(max_time) / 1000) AS "to",
    list(DISTINCT day ORDER BY day) FILTER (day IS NOT NULL) AS missing
FROM (SELECT resolution, min_time, max_time, NULL AS day FROM chosen
    UNION ALL
    SELECT l.resolution, NULL, NULL, to_timestamp(m.min_time / 1000)::DATE
    FROM manifests m CROSS JOIN (VALUES ('raw'), ('5m'), ('1h')) AS l(resolution)
    ANTI JOIN chosen c ON c.resolution = l.resolution AND c.min_time <= m.min_time AND c.max_time >= m.max_time
    WHERE m.resolution = 'raw')
GROUP BY resolution ORDER BY resolution DESC;
