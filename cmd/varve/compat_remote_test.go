package main

import (
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// remoteFixture holds files of an earlier release, which this build must still read. It covers what a single process
// with a local bucket does not write:
//
//	single, single-bucket  a single process on S3, which was restored from backup and has reported a loss
//	member, member-bucket  the only member of a cluster on S3
//	records                what only failures leave behind, with all fields set
const remoteFixture = fixtureDir + "/remote/v0.1.0.zip"

func fixtureLoss() series.LostRange { return series.LostRange{MinTime: 1000, MaxTime: 2000} }

func fixtureRegistry() []registry.Entry {
	var some slots.Set
	some.Add(9)
	return []registry.Entry{
		{
			Name: "a", Zone: "zone", Host: "host", Cluster: "cluster", Written: fixtureEnd, Held: slots.All(),
			Joining: true, Watermark: 4, HasCompactor: true,
			Lost: some, LostAt: fixtureDay, LostWatermark: 5, RecoveryUploads: map[string]int64{"b": 6},
		},
		{Name: "b" + registry.MarkerSuffix, Written: fixtureEnd, Held: some, UnderReplicated: true},
		{Name: "c", Written: fixtureEnd, LostRange: new(fixtureLoss())},
	}
}

func fixtureQueue() late.Entries {
	return late.Entries{
		Samples: []late.Samples{{
			Metrics: []string{"up"}, Cluster: "c", MinTime: 1, MaxTime: 2, Stored: 3, Example: `{a="b"}`,
		}},
		Gaps: []late.Gap{
			{Group: "own", MinTime: 4, MaxTime: 6, Version: "f00d", Rules: []int{0, 2}, Missed: 5},
			{Group: "model", MinTime: 7, MaxTime: 8, Cluster: "c", Lagging: true},
		},
	}
}

func TestWriteFixtureRemote(t *testing.T) {
	skipUnlessWritingFixtures(t)
	root := t.TempDir()
	writeFixtureSingle(t, root)

	s3 := blocktest.NewS3(t)
	runFixtureMember(t, root, s3, fixtureEnd)
	copyObjects(t, s3, bucketAt(t, root, "member-bucket"))

	records := bucketAt(t, root, "records")
	for _, entry := range fixtureRegistry() {
		require.NoError(t, new(registry.Writer).Write(t.Context(), records, entry, fixtureEnd))
	}
	_, err := late.Add(t.Context(), records, modelTenant, fixtureQueue())
	require.NoError(t, err)
	_, err = records.Identity()
	require.NoError(t, err)
	// The real ID would not look like a crash until this machine reboots.
	const bootID = "00000000-0000-4000-8000-000000000000\n"
	require.NoError(t, os.WriteFile(filepath.Join(root, "records", "boot-id"), []byte(bootID), 0o666))
	writeArchive(t, root, filepath.Dir(remoteFixture))
}

func writeFixtureSingle(t *testing.T, root string) {
	backup := filepath.Join(root, "backup")
	original := newSimulation(t, 0)
	original.importSeries(pastSeries{"restored", fixtureDay.Add(time.Hour), fixtureDay.Add(2 * time.Hour)})
	original.stop()
	original.mustBucket("backup", backup)

	s3 := blocktest.NewS3(t)
	s := newFixtureSingle(t, root, s3)
	require.NoError(t, os.Mkdir(s.dir, 0o777))
	s.mustBucket("restore", backup, s3Flag(t, s3))
	s.start()
	s.requireRestored() // Fills the range cache.
	require.NoError(t, s.server.standalone.ReportLoss(fixtureLoss()))
	require.Eventually(t, func() bool {
		record, _ := bucket.ReadObject(t.Context(), s3, "__varve__/standalone.json", bucket.MaxMetadataBytes)
		return strings.Contains(string(record), "lost_ranges")
	}, time.Minute, 50*time.Millisecond)
	s.stop()
	copyObjects(t, s3, bucketAt(t, root, "single-bucket"))
}

func s3Flag(t *testing.T, s3 *blocktest.S3) string {
	return "--objstore.config-file=" + writeConfig(t, string(s3.Config))
}

func bucketAt(t *testing.T, root, name string) *bucket.Client {
	bkt, err := bucket.OpenDir(filepath.Join(root, name))
	require.NoError(t, err)
	return bkt
}

func copyObjects(t *testing.T, from, to objstore.Bucket) {
	names, err := bucket.List(t.Context(), from, "", objstore.WithRecursiveIter())
	require.NoError(t, err)
	for _, name := range names {
		content, err := bucket.ReadObject(t.Context(), from, name, bucket.MaxMetadataBytes)
		require.NoError(t, err)
		require.NoError(t, bucket.WriteObject(t.Context(), to, name, content))
	}
}

func newFixtureSingle(t *testing.T, root string, s3 *blocktest.S3) *simulation {
	s := newStoppedSimulation(t, 0, s3Flag(t, s3), "--bucket-store.cache-size=4MiB")
	s.dir = filepath.Join(root, "single")
	return s
}

// requireRestored checks for the hour of samples, one per minute, that writeFixtureSingle has imported.
func (s *simulation) requireRestored() {
	require.Equal(s.t, "60", s.values("count_over_time(restored[1d])", fixtureDay.Add(day)))
}

// startFixtureMember starts the member at the given time, and waits until it is ready.
func startFixtureMember(t *testing.T, root string, s3 *blocktest.S3, at time.Time) (*server, func()) {
	s, stop := startServer(t, "--storage.path="+filepath.Join(root, "member"), s3Flag(t, s3),
		"--target=ingester", "--node.name=member", "--node.host=host", "--replication-factor=1", "--gossip.fast",
		"--gossip.listen-address=127.0.0.1:0", "--grpc.listen-address=127.0.0.1:0",
		"--ingester.heartbeat-interval=100ms", fmt.Sprint("--clock-skew=", time.Until(at)))
	s.waitReady(t, http.StatusOK, "ready")
	return s, stop
}

// runFixtureMember starts and stops the member, which must not detect a loss.
func runFixtureMember(t *testing.T, root string, s3 *blocktest.S3, at time.Time) {
	s, stop := startFixtureMember(t, root, s3, at)
	require.Empty(t, s.lostRanges())
	stop()
}

// openRemoteFixture unpacks the fixture, and uploads one of its buckets.
func openRemoteFixture(t *testing.T, bucketName string) (root string, _ *blocktest.S3) {
	root = t.TempDir()
	unzip(t, remoteFixture, root)
	s3 := blocktest.NewS3(t)
	copyObjects(t, bucketAt(t, root, bucketName), s3)
	return root, s3
}

func TestFixtureOfSingleProcessOnS3(t *testing.T) {
	t.Parallel()
	t.Run("restart", func(t *testing.T) {
		root, s3 := openRemoteFixture(t, "single-bucket")
		s := newFixtureSingle(t, root, s3)
		s.start()
		require.False(t, s.server.probe.MayBeCopy, "the heartbeats on the disk and in the bucket agree")
		require.Equal(t, []series.LostRange{fixtureLoss()}, s.server.lostRanges())
		s.requireRestored()
		// The query was served from the range cache in the fixture.
		require.Contains(t, s.mustGet("/metrics"), "varve_range_cache_fetches_total 0")
		// The backup is of another installation. Only the fixture's restored-from.json allows this one to add to it.
		s.mustBucket("backup", filepath.Join(root, "backup"), s3Flag(t, s3))
	})
	t.Run("a new disk inherits the loss", func(t *testing.T) {
		_, s3 := openRemoteFixture(t, "single-bucket")
		successor := cluster.NewStandalone(s3, t.TempDir(), fixtureEnd, slog.New(slog.DiscardHandler))
		require.NoError(t, successor.SucceedDisk(t.Context(), s3, fixtureEnd))
		require.Contains(t, successor.LostRanges(), fixtureLoss())
	})
	t.Run("the heartbeat reveals a copy of the disk", func(t *testing.T) {
		root, s3 := openRemoteFixture(t, "single-bucket")
		s := newFixtureSingle(t, root, s3)
		file := filepath.Join(s.dir, "installation.json")
		diverged := strings.Replace(string(contentOf(t, file)), `"nonce":"`, `"nonce":"other`, 1)
		require.NoError(t, os.WriteFile(file, []byte(diverged), 0o666))
		// A suspected copy waits for three intervals, to see whether the original is still running.
		s.serveFlags = append(s.serveFlags, "--ingester.heartbeat-interval=100ms")
		s.start()
		require.True(t, s.server.probe.MayBeCopy)
	})
}

func TestFixtureOfClusterMember(t *testing.T) {
	t.Parallel()
	root, s3 := openRemoteFixture(t, "member-bucket")
	before, err := registry.Read(t.Context(), s3, "member")
	require.NoError(t, err)
	require.Equal(t, "host", before.Host)
	var announced slots.Set
	require.NoError(t, announced.UnmarshalText(contentOf(t, root, "member", "announced-slots")))
	require.Equal(t, slots.All(), announced)

	// A member that failed to read its registration from the fixture would report a loss.
	runFixtureMember(t, root, s3, fixtureEnd.Add(time.Minute))
	after, err := registry.NewReader(s3).List(t.Context())
	require.NoError(t, err)
	require.Len(t, after, 1)
	require.Zero(t, after[0].Lost)
	require.Equal(t, before.Cluster, after[0].Cluster)
	require.NotEmpty(t, after[0].Disk)
}

// Only the heartbeat tells this disk from the current one: it has seen every start, and the latest registry entry.
func TestHeartbeatRevealsRestoredMember(t *testing.T) {
	t.Parallel()
	root, s3 := openRemoteFixture(t, "member-bucket")
	file := filepath.Join(root, "member", "installation.json")
	older := contentOf(t, file)
	runFixtureMember(t, root, s3, fixtureEnd.Add(time.Minute))
	require.NoError(t, os.WriteFile(file, older, 0o666))

	s, _ := startFixtureMember(t, root, s3, fixtureEnd.Add(2*time.Minute))
	// Without replicas, the loss of a member is a lost range.
	require.Eventually(t, func() bool { return len(s.lostRanges()) > 0 }, 30*time.Second, 20*time.Millisecond)
}

func TestFixtureRecords(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	unzip(t, remoteFixture, root)
	records := bucketAt(t, root, "records")
	t.Run("registry", func(t *testing.T) {
		entries, err := registry.NewReader(records).List(t.Context())
		require.NoError(t, err)
		require.ElementsMatch(t, fixtureRegistry(), entries)
	})
	t.Run("late queue", func(t *testing.T) {
		queues, err := late.List(t.Context(), records, "")
		require.NoError(t, err)
		require.Len(t, queues[modelTenant], 1)
		entries, err := late.Read(t.Context(), records, queues[modelTenant][0])
		require.NoError(t, err)
		require.Equal(t, fixtureQueue(), entries)
	})
	t.Run("bucket identity", func(t *testing.T) {
		want := string(contentOf(t, root, "records", ".varve-bucket"))
		got, err := records.Identity()
		require.NoError(t, err)
		require.Equal(t, want, got)
	})
	t.Run("boot marker", func(t *testing.T) {
		crashed, err := cluster.NewBootMarker(filepath.Join(root, "records")).HostCrashed()
		require.NoError(t, err)
		require.Equal(t, runtime.GOOS == "linux", crashed, "only Linux has boot IDs")
	})
}
