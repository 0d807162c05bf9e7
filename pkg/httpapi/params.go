package httpapi

import (
	"net/url"
	"strconv"

	"github.com/varvedb/varve/pkg/series"
)

// BoolParam returns a Boolean parameter, or defaultValue if it is empty. Its error is of kind series.Invalid.
func BoolParam(params url.Values, name string, defaultValue bool) (bool, error) {
	s := params.Get(name)
	if s == "" {
		return defaultValue, nil
	}
	on, err := strconv.ParseBool(s)
	if err != nil {
		return false, series.Errorf(series.Invalid, "invalid parameter %q: must be true or false, got %q", name, s)
	}
	return on, nil
}
