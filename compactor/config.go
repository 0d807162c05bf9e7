package compactor

import (
	"time"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/series"
)

// Config configures a Compactor. Start from DefaultConfig.
type Config struct {
	// Dir is where days are made. It is cleared at start.
	Dir string
	// Grid is that of the ingesters: they put parts into the bucket, of which days are made.
	Grid days.Grid
	// Limits say which readings are impossible, and are left out of levels.
	Limits levels.Table
	// KeepBlocks is how long after the end of a day TSDB blocks of it stay in the bucket, for tools that read them.
	KeepBlocks time.Duration
	// KeepTwins is how long after the end of a day the samples of HA twins stay as they were sent. After that, there is
	// one series of each pair.
	KeepTwins time.Duration
	// KeepDeletions is how long a deletion stays at least, so that it also hides what ingesters still have.
	KeepDeletions time.Duration
	// Interval is how often the bucket is looked at when there is nothing to do.
	Interval time.Duration
	// Late is how long after the end of a part ingesters may still upload columns of it as a
	// matter of course; Settle how long none must have come.
	Late, Settle time.Duration
	// SettleFew is Settle where all that came is less than a tenth of what is there.
	SettleFew time.Duration
	// DeletionDelay is how long columns stay in the bucket after a compactor saw that nobody needs them: until long after
	// each querier knows what replaces them. An upload may take half of that.
	DeletionDelay time.Duration
	// MinFreeDisk is what must stay free on the disk of Dir.
	MinFreeDisk int64
}

// DefaultConfig is for ingesters that cut blocks of so long. Dir is left to the caller.
func DefaultConfig(blockDuration time.Duration) Config {
	return Config{
		Grid:          days.Grid(blockDuration.Milliseconds()),
		Limits:        levels.DefaultTable(),
		KeepBlocks:    48 * time.Hour,
		KeepTwins:     30 * 24 * time.Hour,
		KeepDeletions: 7 * 24 * time.Hour,
		Interval:      5 * time.Minute, // each time all objects are listed
		// A head is cut when it spans one and a half blocks. The rest is for the upload.
		Late:          blockDuration*3/4 + blockDuration,
		Settle:        10 * time.Minute,
		SettleFew:     24 * time.Hour,
		DeletionDelay: 2 * time.Hour,
		MinFreeDisk:   256 << 20,
	}
}

// Validate names the first setting that cannot work.
func (c Config) Validate() error {
	switch {
	case c.Dir == "":
		return series.Errorf(series.Invalid, "compactor: no folder is given")
	case c.Grid <= 0:
		return series.Errorf(series.Invalid, "compactor: ingesters cannot cut blocks of %d ms", c.Grid)
	case c.KeepBlocks < 0 || c.KeepTwins < 0:
		return series.Errorf(series.Invalid, "compactor: blocks stay for %s and twins for %s, both must be 0 or more",
			c.KeepBlocks, c.KeepTwins)
	case c.Interval <= 0:
		return series.Errorf(series.Invalid, "compactor: interval %s must be above 0", c.Interval)
	}
	return nil
}
