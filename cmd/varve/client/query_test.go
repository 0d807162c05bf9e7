package client

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
)

func TestPrintResult(t *testing.T) {
	const a = `"metric":{"__name__":"x","job":"j","gpu":"0"}`
	const b = `"metric":{"__name__":"x","job":"j","pod":"p"}`
	const histogram = `[3,{"count":"2","sum":"5"}]`
	var out strings.Builder
	require.NoError(t, printResult(&out, model.ValMatrix, json.RawMessage(
		`[{`+a+`,"values":[[1,"-1e+21"], [2.5, "NaN"]]},{`+b+`,"histograms":[`+histogram+`]}]`)))
	require.NoError(t, printResult(&out, model.ValVector, json.RawMessage(
		`[{`+a+`,"value":[3,"+Inf"]},{`+b+`,"histogram":`+histogram+`}]`)))
	require.Equal(t, `common labels: x{job="j"}

{gpu="0"}
  1970-01-01T00:00:01Z  -1e+21
  1970-01-01T00:00:02.5Z  NaN
{pod="p"}
  1970-01-01T00:00:03Z  Count: 2.000000, Sum: 5.000000, Buckets: []
common labels: x{job="j"}

TIME                  VALUE                                        SERIES
1970-01-01T00:00:03Z  +Inf                                         {gpu="0"}
1970-01-01T00:00:03Z  Count: 2.000000, Sum: 5.000000, Buckets: []  {pod="p"}
`, out.String())
}

func TestPrintResultKeepsNamesWithinTheirLines(t *testing.T) {
	const a = `"metric":{"__name__":"x\ny","a\tb":"0"}`
	const b = `"metric":{"__name__":"x\ny","a\nb":"1"}`
	var out strings.Builder
	require.NoError(t, printResult(&out, model.ValMatrix, json.RawMessage(`[{`+a+`,"values":[[1,"5"]]}]`)))
	require.NoError(t, printResult(&out, model.ValVector, json.RawMessage(
		`[{`+a+`,"value":[1,"5"]},{`+b+`,"value":[1,"6"]}]`)))
	require.Equal(t, `x�y{a�b="0"}
  1970-01-01T00:00:01Z  5
common labels: x�y

TIME                  VALUE  SERIES
1970-01-01T00:00:01Z  5      {a�b="0"}
1970-01-01T00:00:01Z  6      {a�b="1"}
`, out.String())
}

func TestDefaultStep(t *testing.T) {
	const day = 24 * time.Hour
	for length, want := range map[time.Duration]time.Duration{
		0:         15 * time.Second,
		time.Hour: 15 * time.Second,
		day:       10 * time.Minute,
		7 * day:   time.Hour,
		365 * day: 2 * day,
	} {
		require.Equal(t, want, defaultStep(length), length)
	}
}
