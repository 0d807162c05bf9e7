-- Exposes a Varve bucket to DuckDB; see docs/guides/analytics.md. Set these variables first:
--
--   SET VARIABLE bucket = 'data/bucket';         -- or 's3://metrics/some/prefix'
--   SET VARIABLE tenant = 'anonymous';           -- optional
--   SET VARIABLE replica_labels = ['replica'];   -- optional; defaults to those that the compactor uses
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

-- The catalog is a log of commits. Every 50th is a catalog checkpoint, whose base has the result of all earlier ones.
SET VARIABLE commit_files = (
    SELECT coalesce(list(file), error('no catalog in ' || getvariable('prefix') || '; check the bucket and the tenant'))
    FROM (SELECT file, try_cast(parse_filename(file)[:12] AS BIGINT) AS number
        FROM glob(getvariable('prefix') || 'catalog/*/*.json.gz')
        QUALIFY number >= greatest(max(number) OVER () // 50 * 50, getvariable('first_commit'))));
CREATE OR REPLACE TEMP TABLE commits AS
FROM read_json(getvariable('commit_files'), hive_partitioning = false, columns = {
    format: 'BIGINT', number: 'BIGINT', id: 'VARCHAR', parent: 'VARCHAR', "add": 'JSON[]', retire: 'JSON[]',
    operations: 'JSON[]', settings: 'JSON', base: 'STRUCT(blocks JSON[], operations JSON[], settings JSON)'})
QUALIFY number >= max(if(base IS NULL, 0, number)) OVER ();
CREATE OR REPLACE TEMP TABLE changes AS
SELECT CASE WHEN format = 1 AND (number = 1 OR base IS NOT NULL OR parent = lag(id) OVER (ORDER BY number)) THEN number
    ELSE error('the catalog is damaged, or newer than this script, at commit ' || number) END AS number,
    "add", retire, operations, settings FROM commits
UNION ALL
SELECT 0, base.blocks, NULL, base.operations, base.settings FROM commits WHERE base IS NOT NULL;

-- The live blocks, and live days of monthly ones. Those of a backfill that can be undone overlap the old results.
CREATE OR REPLACE TEMP TABLE operations AS
FROM (SELECT unnest(from_json(arg_max(op, number),
        '{"id": "BIGINT", "kind": "VARCHAR", "state": "VARCHAR", "reason": "VARCHAR", "targets": ["JSON"]}'))
    FROM (SELECT number, unnest(operations) AS op FROM changes) GROUP BY op->>'id');
CREATE OR REPLACE TEMP TABLE live AS
SELECT getvariable('bucket') || '/' || (entry->>'manifest') AS name, (entry->>'from')::BIGINT AS min_time,
    max(number) AS added
FROM (SELECT number, unnest("add") AS entry, true AS is_live FROM changes
    UNION ALL SELECT number, unnest(retire), false FROM changes
    UNION ALL SELECT 1e18::BIGINT, unnest(targets), false FROM operations WHERE kind = 'backfill' AND state = 'pending')
GROUP BY ALL HAVING arg_max(is_live, number);
SET VARIABLE manifest_files = (SELECT coalesce(list(DISTINCT name), error('the tenant has no blocks')) FROM live);

-- The operations that PromQL queries reflect, but the macros do not.
CREATE OR REPLACE TEMP TABLE unapplied AS
SELECT id, kind, reason FROM operations
WHERE state = 'pending' AND kind = 'backfill' OR state IN ('pending', 'committed') AND (kind LIKE '%deletion'
    OR kind = 'retention' AND id IN (SELECT id FROM (SELECT id, unnest(targets) AS t FROM operations)
        JOIN live ON name = getvariable('bucket') || '/' || (t->>'manifest') AND min_time = (t->>'from')::BIGINT));

-- One row per block, or per day of a monthly block.
CREATE OR REPLACE TEMP TABLE manifests AS
SELECT filename AS name, d."from" AS min_time, d."to" AS max_time, epoch_ms(d."from")::DATE AS stored_day, d.sources,
    CASE resolution WHEN 300_000 THEN '5m' WHEN 3_600_000 THEN '1h' ELSE 'raw' END AS resolution,
    {keeps_labels: list_has_all(ha_labels, coalesce(replica_labels, [])), added: added, name: filename} AS version,
    d.expired IS NULL AND d.partially_expired IS NULL AS fully_retained,
    list_has_all(coalesce(single_replica_labels, []), list_intersect(coalesce(labels, []), ha_labels))
        AS deduplicated,
    labels, coalesce(shards, [{series_table: series_table}]) AS shards, data, coalesce(d.omitted, []) AS omitted,
    map_concat(aggregate_kinds, d.aggregate_kinds) AS kinds, metric_names
FROM (SELECT coalesce(getvariable('replica_labels'),
        arg_max(coalesce((settings->'replica_labels')::VARCHAR[], []), number),
        ['prometheus_replica', '__replica__']) AS ha_labels FROM changes WHERE settings IS NOT NULL),
    (SELECT *, unnest(coalesce(days, [{"from": "from", "to": "to", sources: sources, expired: expired,
        partially_expired: partially_expired, omitted_bytes: omitted_bytes, omitted: NULL,
        aggregate_kinds: NULL}])) AS d
    FROM read_json(getvariable('manifest_files'), filename = true, hive_partitioning = false, columns = {
        version: 'BIGINT', metric_names: 'VARCHAR[]',
        "from": 'BIGINT', "to": 'BIGINT', resolution: 'BIGINT', sources: 'VARCHAR[]', labels: 'VARCHAR[]',
        single_replica_labels: 'VARCHAR[]', expired: 'JSON[]', partially_expired: 'JSON[]', replica_labels: 'VARCHAR[]',
        omitted_bytes: 'BIGINT', aggregate_kinds: 'MAP(VARCHAR, VARCHAR)',
        series_table: 'STRUCT(name VARCHAR)', shards: 'STRUCT(series_table STRUCT(name VARCHAR))[]',
        data: 'STRUCT(name VARCHAR, metrics JSON, shard BIGINT)[]',
        days: 'STRUCT("from" BIGINT, "to" BIGINT, sources VARCHAR[], expired JSON[], partially_expired JSON[],
            omitted_bytes BIGINT, omitted VARCHAR[], aggregate_kinds MAP(VARCHAR, VARCHAR))[]'})
    WHERE if(version > 3, error(filename || ' is newer than this script'), true))
    JOIN live ON live.name = filename AND live.min_time = d."from";

-- For each time range and resolution, choose one deduplicated block that contains all sources. Prefer the longest
-- block, then one that has lost no other labels than those of HA replicas, then the newest.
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

-- The files and days to read for each table and metric. A downsampled table can lack a metric on some days. The raw
-- samples of those days are listed under the table's name followed by 'from raw'.
CREATE OR REPLACE TEMP TABLE contents AS
WITH files AS (
    SELECT name AS manifest, resolution, stored_day, shards, omitted, kinds, unnest(data) AS file FROM chosen),
-- A file's metrics are a list of names, or since version 3 a bitmap over metric_names. get_bit starts each byte at
-- its highest bit, and the bitmap at its lowest.
metric_sets AS (
    SELECT manifest, metrics, unnest(if(bitmap IS NULL, try_cast(metrics AS VARCHAR[]),
        [n FOR n, i IN metric_names IF get_bit(bitmap, xor(i - 1, 7)::INT) = 1])) AS metric
    FROM (SELECT *, CASE json_type(metrics) WHEN 'VARCHAR' THEN from_base64(metrics->>'$')::BIT END AS bitmap
        FROM (SELECT DISTINCT manifest, file.metrics FROM files))
    JOIN (SELECT name AS manifest, any_value(metric_names) AS metric_names FROM chosen GROUP BY name) USING (manifest)),
stored AS (
    SELECT resolution || ' ' || regexp_extract(file.name, '/(?:uncompacted_|replica_)?(\w+)/', 1) AS source, metric,
        stored_day, getvariable('prefix') || file.name AS filename,
        getvariable('prefix') || shards[1 + coalesce(file.shard, 0)].series_table.name AS table_file
    FROM files JOIN metric_sets s ON s.manifest = files.manifest AND s.metrics = file.metrics
    WHERE NOT list_contains(omitted, metric)
        AND NOT (source = '1h distributions' AND kinds[metric] IS NOT DISTINCT FROM 'counter'))
FROM stored
UNION ALL
SELECT wanted || ' from raw', r.* EXCLUDE source
FROM stored r CROSS JOIN (VALUES ('5m aggregates'), ('1h aggregates'), ('1h distributions')) AS t(wanted)
ANTI JOIN stored s ON s.source = wanted AND s.metric = r.metric AND s.stored_day = r.stored_day
WHERE r.source = 'raw samples';

-- Functions that read files accept variables, but not subqueries.
SET VARIABLE files = (
    SELECT map(list(key), list(files)) FROM (
        SELECT source || ' ' || metric AS key,
            {data: list(DISTINCT filename), series: list(DISTINCT table_file)} AS files
        FROM contents GROUP BY key));
SET VARIABLE any_series_table = (
    SELECT coalesce(getvariable('prefix') || any_value(shards[1].series_table.name),
        error('no day has been compacted yet; run varve bucket files to see why'))
    FROM chosen);
SET VARIABLE label_columns = (
    SELECT string_agg(format(', coalesce(labels[''{}''], '''') AS "{}"', replace(name, '''', ''''''),
        replace(name, '"', '""')), '' ORDER BY name)
    FROM (SELECT DISTINCT unnest(labels) AS name FROM chosen));

CREATE OR REPLACE TEMP MACRO series_files(source, metric) AS coalesce(
    nullif(list_concat(getvariable('files')[source || ' ' || metric].series,
        getvariable('files')[source || ' from raw ' || metric].series), []),
    ['no fully compacted block has ' || source || ' of ' || metric]); -- Appears in the "No files found" error.
CREATE OR REPLACE TEMP MACRO label_maps(source, metric) AS TABLE
SELECT series, any_value(labels) AS labels FROM read_parquet(series_files(source, metric), union_by_name = true)
GROUP BY series;

-- Labels by series ID, one column each. Absent labels are empty strings.
CREATE OR REPLACE TEMP MACRO series_labels(source, metric) AS TABLE
FROM query(concat('SELECT series', getvariable('label_columns'),
    ' FROM label_maps(''', source, ''', ''', replace(metric, '''', ''''''), ''')'));

-- The rows of a metric in one of the tables in contents. The empty row supplies the columns that no file has, and makes
-- values floats. If there are no files, a series table stands in, none of whose rows match.
CREATE OR REPLACE TEMP MACRO metric_rows(source_name, metric_name) AS TABLE
FROM (SELECT *, epoch_ms(epoch_ms(time) - (source_name NOT LIKE '%raw%')::INT)::DATE AS stored_day
    FROM (FROM read_parquet(
            coalesce(getvariable('files')[source_name || ' ' || metric_name].data, [getvariable('any_series_table')]),
            union_by_name = true, filename = true, hive_partitioning = false)
        UNION ALL BY NAME
        SELECT '' AS metric, now() AS time, time AS first_time, time AS last_time,
            0::DOUBLE AS value, value AS sum, value AS first, value AS last, value AS min, value AS max,
            value AS reset_correction, 0 AS count, 0 AS resets, 0 AS changes, 0 AS minutes, 0 AS carry
        WHERE false))
SEMI JOIN (FROM contents WHERE source = source_name AND metric = metric_name) USING (filename, stored_day)
WHERE metric = metric_name;

-- Intervals are left-open and timestamps mark their end, so midnight belongs to the previous day.
CREATE OR REPLACE TEMP MACRO day_of(t) AS epoch_ms(epoch_ms(t) - 1)::DATE;
CREATE OR REPLACE TEMP MACRO round_up(ms, width) AS (ms + width - 1) // width * width;

-- Excludes NaN values, including stale markers.
CREATE OR REPLACE TEMP MACRO samples(metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, time, day_of(time) AS day, value FROM metric_rows('raw samples', metric_name)) AS r
JOIN series_labels('raw samples', metric_name) AS l USING (series)
WHERE NOT isnan(r.value);

-- The rows of distributions files; see docs/reference/storage-format.md. A sample counts for each whole minute until the
-- next sample, for at most five minutes. Those of its minutes that fall on the next day are in carry.
CREATE OR REPLACE TEMP MACRO distribution_rows(metric_name) AS TABLE
WITH raw AS (
    SELECT series, stored_day, value, epoch_ms(time) AS ms, epoch_ms(stored_day) AS day_start,
        lead(ms) OVER (PARTITION BY series, stored_day ORDER BY time) AS next_ms,
        round_up(ms, 60_000) AS first_minute, round_up(least(ms + 300_000, next_ms), 60_000) AS end_minute,
        greatest(0, end_minute - day_start - 86_400_000) // 60_000 AS carry
    FROM metric_rows('1h distributions from raw', metric_name))
SELECT series, stored_day, epoch_ms(time) % 2 = 1 AS at_midnight, value, count, minutes, carry
FROM metric_rows('1h distributions', metric_name)
UNION ALL
SELECT series, stored_day, ms = day_start, value, count(*), sum((end_minute - first_minute) // 60_000 - carry)::BIGINT,
    max(carry)
FROM raw WHERE NOT isnan(value) GROUP BY ALL
UNION ALL
SELECT series, stored_day, true, 0, 0, 0, min(first_minute - day_start) // 60_000 FROM raw GROUP BY series, stored_day;

-- A day's last sample carries over until the first sample of the next day.
CREATE OR REPLACE TEMP MACRO value_counts(metric_name) AS TABLE
WITH d AS MATERIALIZED (FROM distribution_rows(metric_name)),
    next_day AS (
        SELECT series, stored_day - 1 AS stored_day,
            coalesce(min(if(count = 0, carry, 0)) FILTER (at_midnight), 1) AS minutes_before_first
        FROM d GROUP BY ALL)
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, stored_day - at_midnight::INT AS day, value, count,
        60 * (minutes + least(carry, minutes_before_first)) AS seconds
    FROM d LEFT JOIN next_day USING (series, stored_day) WHERE count > 0) AS r
JOIN series_labels('1h distributions', metric_name) AS l USING (series);

-- Restores the columns that monotonic files omit, and removes the 1 ms offset of rows for samples at midnight.
CREATE OR REPLACE TEMP MACRO aggregate_rows(res, metric_name) AS TABLE
SELECT series, time, day_of(time) AS day, * EXCLUDE (series, time)
FROM (SELECT series, to_timestamp(epoch_ms(time) // 1000) AS time, count, sum, first, first_time, last, last_time,
        coalesce(min, first) AS min, coalesce(max, last) AS max, coalesce(reset_correction, 0) AS reset_correction,
        coalesce(resets, 0) AS resets, changes
    FROM metric_rows(res || ' aggregates', metric_name) WHERE count > 0
    UNION ALL
    SELECT series, to_timestamp(interval_end // 1000), count(*), sum(value), arg_min(value, time), min(time),
        arg_max(value, time), max(time), min(value), max(value), sum(if(value < previous, previous, 0)),
        count(*) FILTER (value < previous), count(*) FILTER (value <> previous)
    FROM (SELECT *, lag(value) OVER (PARTITION BY series, stored_day, interval_end ORDER BY time) AS previous
        FROM (SELECT series, time, value, stored_day,
                round_up(epoch_ms(time), if(res = '5m', 300_000, 3_600_000)) AS interval_end
            FROM metric_rows(res || ' aggregates from raw', metric_name) WHERE NOT isnan(value)))
    GROUP BY series, stored_day, interval_end);

CREATE OR REPLACE TEMP MACRO aggregates(res, metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM aggregate_rows(res, metric_name) AS r JOIN series_labels(res || ' aggregates', metric_name) AS l USING (series);

-- Measured from the last sample before each interval to the last sample in it, accounting for counter resets.
CREATE OR REPLACE TEMP MACRO increases(metric_name) AS TABLE
SELECT r.*, l.* EXCLUDE series
FROM (SELECT series, time, day, last - first + reset_correction + CASE
        WHEN previous IS NULL THEN 0 WHEN first < previous THEN first ELSE first - previous END AS increase
    FROM (SELECT *, lag(last) OVER (PARTITION BY series ORDER BY last_time) AS previous
        FROM aggregate_rows('1h', metric_name))) AS r
JOIN series_labels('1h aggregates', metric_name) AS l USING (series);

-- The GPU ledger by hour. A label may occur in no series, and a tenant may have no ledger, so this cannot use
-- aggregates, whose columns depend on the data.
CREATE OR REPLACE TEMP MACRO ledger_hours(metric_name) AS TABLE
SELECT time, day, labels, sum FROM aggregate_rows('1h', metric_name)
JOIN (SELECT series, any_value(labels) AS labels
    FROM read_parquet(list_concat(getvariable('files')['1h aggregates ' || metric_name].series,
        getvariable('files')['1h aggregates from raw ' || metric_name].series, [getvariable('any_series_table')]),
        union_by_name = true)
    GROUP BY series) USING (series);

CREATE OR REPLACE TEMP VIEW gpu_hours AS
SELECT time, day, coalesce(COLUMNS(* EXCLUDE (time, day, seconds, joules)), ''),
    state IN ('busy', 'idle', 'stalled') AND team IS NOT NULL AS charged,
    seconds / 3600 AS hours, joules / 3.6e6 AS kwh
FROM (SELECT time, day, labels['cluster'] AS cluster, labels['rack'] AS rack, labels['node'] AS node,
        labels['gpu'] AS gpu, labels['uuid'] AS uuid, labels['model'] AS model, labels['team'] AS team,
        labels['namespace'] AS namespace, labels['workload'] AS workload, labels['user'] AS "user",
        labels['state'] AS state, sum(seconds) AS seconds, sum(joules) AS joules
    FROM (SELECT time, day, labels, sum AS seconds, 0 AS joules FROM ledger_hours('varve:ledger_gpu_seconds')
        UNION ALL
        SELECT time, day, labels, 0, sum FROM ledger_hours('varve:ledger_gpu_joules'))
    GROUP BY ALL);

-- Report the available time range at each resolution, the days that are not fully compacted yet, and any
-- operations that the macros do not reflect.
SELECT resolution, to_timestamp(min(min_time) / 1000) AS "from", to_timestamp(max(max_time) / 1000) AS "to",
    list(DISTINCT day ORDER BY day) FILTER (day IS NOT NULL) AS missing,
    (SELECT 'INCLUDES DATA HIDDEN BY ' || string_agg(DISTINCT kind, ', ' ORDER BY kind) || '; run FROM unapplied'
        FROM unapplied) AS warning
FROM (SELECT resolution, min_time, max_time, NULL AS day FROM chosen
    UNION ALL
    SELECT l.resolution, NULL, NULL, to_timestamp(m.min_time / 1000)::DATE
    FROM manifests m CROSS JOIN (VALUES ('raw'), ('5m'), ('1h')) AS l(resolution)
    ANTI JOIN chosen c ON (c.resolution = l.resolution OR c.resolution = 'raw' AND c.fully_retained)
        AND c.min_time <= m.min_time AND c.max_time >= m.max_time
    WHERE m.resolution = 'raw')
GROUP BY resolution ORDER BY resolution DESC;
