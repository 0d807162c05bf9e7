package realdata

import (
	"encoding/csv"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"
)

// Hour has the mean numbers of GPUs that jobs held and waited for.
type Hour struct {
	Start             time.Time
	Allocated, Queued float64
}

// ReadHelios reads a cluster_throughput.csv of the Helios trace, which is not embedded; see README.md. Its rows count
// the GPUs of the jobs that were submitted, started and ended in ten minutes.
func ReadHelios(path string) ([]Hour, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	rows, err := csv.NewReader(file).ReadAll()
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	const firstCount, rowsPerHour = 7, 6
	counted := []string{"submit_gpu_num", "start_gpu_num", "end_gpu_num"}
	if len(rows) < 2 || len(rows[0]) < firstCount || !slices.Equal(rows[0][firstCount:], counted) {
		return nil, fmt.Errorf("read %s: want rows that end with the columns %q", path, counted)
	}
	start, err := time.Parse(time.DateTime, rows[1][0])
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}

	var allocated, queued []float64
	var totals [3]float64 // Of the counted columns.
	for _, row := range rows[1:] {
		for i := range totals {
			gpus, err := strconv.ParseFloat(row[firstCount+i], 64)
			if err != nil {
				return nil, fmt.Errorf("read %s at %s: %w", path, row[0], err)
			}
			totals[i] += gpus
		}
		submitted, started, ended := totals[0], totals[1], totals[2]
		allocated = append(allocated, started-ended)
		queued = append(queued, submitted-started)
	}

	// The totals lack the jobs from before the first row. Add the fewest GPUs with which no number is negative.
	leastAllocated, leastQueued := slices.Min(allocated), slices.Min(queued)
	hours := make([]Hour, len(allocated)/rowsPerHour)
	for i := range len(hours) * rowsPerHour {
		h := &hours[i/rowsPerHour]
		h.Start = start.Add(time.Duration(i/rowsPerHour) * time.Hour)
		h.Allocated += (allocated[i] - leastAllocated) / rowsPerHour
		h.Queued += (queued[i] - leastQueued) / rowsPerHour
	}
	return hours, nil
}
