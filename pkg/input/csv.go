package input

import (
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
)

// Row is a row of a CSV file. Its cells have no space around them.
type Row struct {
	Line  int
	Cells []string
}

var (
	lineEnds = strings.NewReplacer("\r\n", "\n", "\r", "\n")
	// notRow matches comments and Excel's "sep=;". A comment needs the space, because a cell may start with #123.
	notRow = regexp.MustCompile(`(?m)^#( .*)?$|\Asep=.$`)
)

// ParseCSV returns the rows of the Text of content that are not empty, starting with the header. All have as many cells
// as the header. The first comma, semicolon or tab in the file is its separator.
func ParseCSV(content []byte) (rows []Row, err error) {
	decoded, err := Text(content)
	if err != nil {
		return nil, err
	}
	text := notRow.ReplaceAllString(lineEnds.Replace(string(decoded)), "")
	reader := csv.NewReader(strings.NewReader(text))
	if i := strings.IndexAny(text, ",;\t"); i >= 0 {
		reader.Comma = rune(text[i])
	}
	reader.TrimLeadingSpace = reader.Comma != '\t' // It would swallow empty cells.
	reader.FieldsPerRecord = -1
	for {
		cells, err := reader.Read()
		if errors.Is(err, io.EOF) {
			return rows, nil
		}
		if err != nil {
			return nil, err
		}
		line, _ := reader.FieldPos(0)
		for i := range cells {
			cells[i] = strings.TrimSpace(cells[i])
		}
		if strings.Join(cells, "") == "" {
			continue
		}
		if len(rows) > 0 && len(cells) != len(rows[0].Cells) {
			return nil, &LineError{line, fmt.Sprintf("the row has %d cells, but the header in line %d has %d; "+
				"the file must start with its header", len(cells), rows[0].Line, len(rows[0].Cells))}
		}
		rows = append(rows, Row{line, cells})
	}
}
