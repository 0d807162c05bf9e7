package ranges

import "time"

const (
	PieceSize = pieceSize
	MostFiles = mostFiles
)

// SetPatience sets how long nothing may come from the bucket before it is asked again.
func SetPatience(r *Reader, d time.Duration) { r.patience = d }
