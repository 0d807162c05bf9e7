package table

import (
	"cmp"
	"fmt"
	"math"
	"strconv"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Format returns a cell as people read it.
func (c Column) Format(value any) string {
	v, isNumber := value.(float64)
	text, _ := value.(string)
	isMoney := c.Unit == Currency || c.Unit == Amount
	switch {
	case c.Style == Remark && text == "":
		return ""
	case !isNumber:
		return cmp.Or(cliutil.Printable(text), "-")
	case c.Style == Plain:
		return strconv.FormatFloat(money.RoundPrice(v), 'f', -1, 64)
	case isMoney && c.Style == Fine && math.Abs(v) < 0.1: // An embedding can cost less than a cent.
		return money.FormatPrice(math.Round(v*1e4) / 1e4)
	case isMoney:
		return money.Format(v)
	case v < 0:
		return "-" + c.Format(-v)
	case c.Unit == Ratio && c.Style == Fine:
		return fmt.Sprintf("%.3f%%", 100*v)
	case c.Unit == Ratio:
		return fmt.Sprintf("%.1f%%", 100*v)
	case v == math.Trunc(v) || (v >= 100 && c.Style != Fine):
		return money.WithCommas(fmt.Sprintf("%.0f", math.Round(v)))
	case v < 1:
		return fmt.Sprintf("%.2f", v)
	}
	return fmt.Sprintf("%.1f", v)
}

// Caption returns the unit to show beside the column's title, unless its numbers show it.
func (c Column) Caption(currency string) string {
	switch c.Unit {
	case Currency:
		return currency
	case Ratio, Count, Amount:
		return ""
	}
	return c.Unit
}
