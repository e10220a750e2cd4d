// Renders the chart as Helm does, as far as the chart goes: text/template with Sprig's functions, `include` and `toYaml`. For the plain
// manifests and for tests, where there is no Helm.
//
//	GO111MODULE=off GOPATH=/usr/share/gocode go run deploy/kubernetes/render/main.go [-json] [-no-hooks] [-api VERSION] [-set a.b=value] deploy/kubernetes/chart
//
// Debian has what it needs: golang-go, golang-github-masterminds-sprig-dev, golang-k8s-sigs-yaml-dev.
package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"text/template"

	"github.com/Masterminds/sprig"
	"sigs.k8s.io/yaml"
)

type values map[string]interface{}

// Choices of values, as `-set a.b=value`; the value is YAML.
type choices []string

func (c *choices) String() string          { return strings.Join(*c, " ") }
func (c *choices) Set(choice string) error { *c = append(*c, choice); return nil }

// Has makes a list of API versions serve as Helm's .Capabilities.APIVersions.
func (c choices) Has(version string) bool {
	for _, served := range c {
		if served == version {
			return true
		}
	}
	return false
}

// files serves a chart's directory as Helm's .Files.
type files string

func (f files) Get(name string) (string, error) {
	text, err := os.ReadFile(filepath.Join(string(f), name))
	return string(text), err
}

func main() {
	asJSON := flag.Bool("json", false, "print a JSON list of the objects")
	release := flag.String("release", "holdfast", "name of the release")
	namespace := flag.String("namespace", "holdfast", "namespace of the release")
	plain := flag.Bool("read", false, "print a YAML file, as it is, as JSON")
	noHooks := flag.Bool("no-hooks", false, "leave out the objects that are Helm hooks")
	var set, apis choices
	flag.Var(&apis, "api", "an optional API version that the cluster serves")
	flag.Var(&set, "set", "a.b=value, in place of the chart's own")
	flag.Parse()
	var text string
	var err error
	if *plain {
		var read []byte
		read, err = os.ReadFile(flag.Arg(0))
		text = string(read)
	} else {
		text, err = render(flag.Arg(0), *release, *namespace, set, apis)
	}
	if *noHooks {
		text = withoutHooks(text)
	}
	if err == nil && (*asJSON || *plain) {
		text, err = list(text)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "render:", err)
		os.Exit(1)
	}
	fmt.Print(text)
}

func read(path string) (values, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	read := values{}
	return read, yaml.Unmarshal(text, &read)
}

func choose(in map[string]interface{}, choice string) error {
	path, text, found := strings.Cut(choice, "=")
	if !found {
		return fmt.Errorf("%q is not a.b=value", choice)
	}
	keys := strings.Split(path, ".")
	for _, key := range keys[:len(keys)-1] {
		next, is := in[key].(map[string]interface{})
		if !is {
			return fmt.Errorf("%s: there is no %s", path, key)
		}
		in = next
	}
	last := keys[len(keys)-1]
	if _, known := in[last]; !known {
		return fmt.Errorf("%s: there is no such value", path)
	}
	var value interface{}
	if err := yaml.Unmarshal([]byte(text), &value); err != nil {
		return err
	}
	in[last] = value
	return nil
}

func render(chart, release, namespace string, set, apis choices) (string, error) {
	about, err := read(filepath.Join(chart, "Chart.yaml"))
	if err != nil {
		return "", err
	}
	chosen, err := read(filepath.Join(chart, "values.yaml"))
	if err != nil {
		return "", err
	}
	for _, choice := range set {
		if err := choose(chosen, choice); err != nil {
			return "", err
		}
	}
	// Of the chart, templates see the fields of a Go structure.
	described := values{}
	for key, value := range about {
		described[strings.ToUpper(key[:1])+key[1:]] = value
	}
	root := values{
		"Capabilities": map[string]interface{}{"APIVersions": apis},
		"Files":        files(chart),
		"Values":       map[string]interface{}(chosen),
		"Chart":        map[string]interface{}(described),
		"Release":      map[string]interface{}{"Name": release, "Namespace": namespace, "Service": "Helm"},
	}
	all := template.New("chart").Option("missingkey=zero")
	functions := sprig.TxtFuncMap()
	functions["toYaml"] = func(value interface{}) (string, error) {
		text, err := yaml.Marshal(value)
		return strings.TrimSuffix(string(text), "\n"), err
	}
	functions["include"] = func(name string, data interface{}) (string, error) {
		var out bytes.Buffer
		err := all.ExecuteTemplate(&out, name, data)
		return out.String(), err
	}
	all.Funcs(functions)
	files, err := filepath.Glob(filepath.Join(chart, "templates", "*"))
	if err != nil {
		return "", err
	}
	sort.Strings(files)
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			return "", err
		}
		if _, err := all.New(filepath.Base(file)).Parse(string(text)); err != nil {
			return "", err
		}
	}
	var out strings.Builder
	for _, file := range files {
		if !strings.HasSuffix(file, ".yaml") {
			continue
		}
		var one bytes.Buffer
		if err := all.ExecuteTemplate(&one, filepath.Base(file), map[string]interface{}(root)); err != nil {
			return "", err
		}
		text := strings.TrimSpace(strings.ReplaceAll(one.String(), "<no value>", ""))
		if text = strings.TrimSpace(strings.TrimPrefix(text, "---")); text != "" {
			fmt.Fprintf(&out, "---\n%s\n", text)
		}
	}
	return out.String(), nil
}

// The objects of a text, as JSON.
func list(text string) (string, error) {
	objects := []interface{}{}
	for _, part := range strings.Split("\n"+text, "\n---\n") {
		var object interface{}
		if err := yaml.UnmarshalStrict([]byte(part), &object); err != nil {
			return "", fmt.Errorf("%w in\n%s", err, part)
		}
		if object != nil {
			objects = append(objects, object)
		}
	}
	out, err := json.MarshalIndent(objects, "", " ")
	return string(out) + "\n", err
}

// Drops the hooks, which kubectl would apply like any other object.
func withoutHooks(text string) string {
	var kept strings.Builder
	for _, object := range strings.Split("\n"+strings.TrimSuffix(text, "\n"), "\n---\n")[1:] {
		if !strings.Contains(object, "helm.sh/hook:") {
			fmt.Fprintf(&kept, "---\n%s\n", object)
		}
	}
	return kept.String()
}
