// Command kinds writes the table by which etched-keys decodes the objects that Kubernetes stores as protobuf.
//
// The table comes from the tags of Kubernetes's own Go types: the .proto files do not say which fields JSON leaves out
// when they are empty, and which messages it writes without a name of their own. Lines of the table:
//
//	K apiVersion kind type         a kind, and the number of its type
//	T                              the next type; the numbers begin with 0
//	number name [*]shape[?|!]      a field; * is a pointer, and JSON leaves a field with ? or ! out if it is empty;
//	                               ? does so with no message, like Go's omitempty, and ! like omitzero
//
// Shapes: s string, b boolean, i integer, f floating point, y bytes, @N message of type N, ^N the same with its fields
// among those of the message around it, t time, u time with microseconds, d duration, q quantity, o integer or string,
// r raw JSON, l list of strings in a message, S B A schema or boolean, schemas, or strings. [ before a shape is a list,
// and { a map.
package main

import (
	"bufio"
	"cmp"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"

	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/client-go/kubernetes/scheme"
	aggregator "k8s.io/kube-aggregator/pkg/apis/apiregistration/v1"
)

// special has the types that write their JSON themselves.
var special = map[reflect.Type]string{
	reflect.TypeFor[metav1.Time]():                                "t",
	reflect.TypeFor[metav1.MicroTime]():                           "u",
	reflect.TypeFor[metav1.Duration]():                            "d",
	reflect.TypeFor[resource.Quantity]():                          "q",
	reflect.TypeFor[intstr.IntOrString]():                         "o",
	reflect.TypeFor[runtime.RawExtension]():                       "r",
	reflect.TypeFor[metav1.FieldsV1]():                            "r",
	reflect.TypeFor[apiextensions.JSON]():                         "r",
	reflect.TypeFor[apiextensions.JSONSchemaPropsOrBool]():        "S",
	reflect.TypeFor[apiextensions.JSONSchemaPropsOrArray]():       "B",
	reflect.TypeFor[apiextensions.JSONSchemaPropsOrStringArray](): "A",
}

// table numbers the types in the order in which they are met.
type table struct {
	numbers map[reflect.Type]int
	types   []reflect.Type
}

func (t *table) number(of reflect.Type) int {
	if known, ok := t.numbers[of]; ok {
		return known
	}
	t.numbers[of] = len(t.types)
	t.types = append(t.types, of)
	return t.numbers[of]
}

func (t *table) shape(of reflect.Type) string {
	if of.Kind() == reflect.Pointer {
		return t.shape(of.Elem())
	}
	if shape, ok := special[of]; ok {
		return shape
	}
	_, isMessage := reflect.PointerTo(of).MethodByName("Marshal")
	switch of.Kind() {
	case reflect.String:
		return "s"
	case reflect.Bool:
		return "b"
	case reflect.Int, reflect.Int32, reflect.Int64, reflect.Uint8, reflect.Uint32, reflect.Uint64:
		return "i"
	case reflect.Float32, reflect.Float64:
		return "f"
	case reflect.Map:
		return "{" + t.shape(of.Elem())
	case reflect.Slice:
		if of.Elem().Kind() == reflect.Uint8 {
			return "y"
		}
		if isMessage {
			return "l"
		}
		return "[" + t.shape(of.Elem())
	case reflect.Struct:
		return fmt.Sprintf("@%d", t.number(of))
	}
	panic("no shape for " + of.String())
}

func (t *table) write(out *bufio.Writer, of reflect.Type) {
	fmt.Fprintln(out, "T")
	for i := range of.NumField() {
		field := of.Field(i)
		tag := strings.Split(field.Tag.Get("protobuf"), ",")
		if len(tag) < 2 {
			continue
		}
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		shape := t.shape(field.Type)
		if name == "" {
			shape, name = strings.Replace(shape, "@", "^", 1), "-"
		}
		if field.Type.Kind() == reflect.Pointer {
			shape = "*" + shape
		}
		if strings.Contains(options, "omitzero") {
			shape += "!"
		} else if strings.Contains(options, "omitempty") {
			shape += "?"
		}
		fmt.Fprintln(out, tag[1], name, shape)
	}
}

// stored are the kinds that an apiserver may store: no lists, options or reviews.
func stored() []schema.GroupVersionKind {
	for _, add := range []func(*runtime.Scheme) error{apiextensions.AddToScheme, aggregator.AddToScheme} {
		if err := add(scheme.Scheme); err != nil {
			panic(err)
		}
	}
	var kinds []schema.GroupVersionKind
	for kind, of := range scheme.Scheme.AllKnownTypes() {
		_, isObject := reflect.PointerTo(of).MethodByName("GetObjectMeta")
		_, isMessage := reflect.PointerTo(of).MethodByName("Marshal")
		if isObject && isMessage && kind.Version != runtime.APIVersionInternal && !strings.HasSuffix(kind.Kind, "Review") {
			kinds = append(kinds, kind)
		}
	}
	slices.SortFunc(kinds, func(a, b schema.GroupVersionKind) int { return cmp.Compare(a.String(), b.String()) })
	return kinds
}

func main() {
	out := bufio.NewWriter(os.Stdout)
	t := &table{numbers: map[reflect.Type]int{}}
	for _, kind := range stored() {
		number := t.number(scheme.Scheme.AllKnownTypes()[kind])
		fmt.Fprintln(out, "K", kind.GroupVersion(), kind.Kind, number)
	}
	// The schema is behind types that write their JSON themselves, so nothing else gives it a number.
	fmt.Fprintln(out, "K", "-", "JSONSchemaProps", t.number(reflect.TypeFor[apiextensions.JSONSchemaProps]()))
	for i := 0; i < len(t.types); i++ {
		t.write(out, t.types[i])
	}
	if err := out.Flush(); err != nil {
		panic(err)
	}
}
