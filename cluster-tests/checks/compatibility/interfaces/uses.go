// Prints a program that uses each exported name of the module in the current folder, with its exact type.
// Each use has one line, and a comment at its end names the subject. cluster-tests/checks/compatibility/interface_go.py compiles the program.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"log"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
)

type program struct {
	imports map[string]string // the name of each package in the program, by its path
	lines   []string
}

func main() {
	compiled := importer.ForCompiler(token.NewFileSet(), "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(list("-export", "-f", "{{.Export}}", path))
	})
	p := program{imports: map[string]string{}}
	for _, path := range strings.Fields(list("-f", `{{if ne .Name "main"}}{{.ImportPath}}{{end}}`, "./...")) {
		if slices.Contains(strings.Split(path, "/"), "internal") {
			continue
		}
		pkg, err := compiled.Import(path)
		if err != nil {
			log.Fatal(err)
		}
		for _, name := range pkg.Scope().Names() {
			if token.IsExported(name) {
				p.useObject(pkg.Scope().Lookup(name))
			}
		}
	}
	fmt.Println("package uses")
	for _, path := range slices.Sorted(maps.Keys(p.imports)) {
		fmt.Printf("import %s %q // the package %s\n", p.imports[path], path, path)
	}
	fmt.Println(strings.Join(p.lines, "\n"))
}

func list(arguments ...string) string {
	command := exec.Command("go", append([]string{"list"}, arguments...)...)
	command.Stderr = os.Stderr
	output, err := command.Output()
	if err != nil {
		log.Fatal(err)
	}
	return strings.TrimSpace(string(output))
}

// A pointer is assignable only to a pointer of the identical type, so most uses take an address.
func (p *program) useObject(object types.Object) {
	subject := object.Name()
	name := p.qualify(object.Pkg()) + "." + subject
	switch object := object.(type) {
	case *types.Const:
		exact := p.spell(types.Default(object.Type()))
		if exact == p.spell(object.Type()) {
			p.add(subject, "func _() { it := %s; var _ *%s = &it }", name, exact)
		} else {
			p.add(subject, "func _() { type own %s; const _ own = %s }", exact, name)
		}
		// The compiler rejects a second key false.
		p.add(subject+" has its value", "var _ = map[bool]int{false: 0, %s == %s: 1}", name, object.Val().ExactString())
	case *types.Var:
		p.add(subject, "var _ *%s = &%s", p.spell(object.Type()), name)
	case *types.Func:
		p.add(subject, "var _ %s = %s", p.spell(object.Type()), name)
	case *types.TypeName:
		p.useType(subject, name, object.Type())
		p.useMethods(subject, name, object.Type())
	}
}

func (p *program) useType(subject, name string, t types.Type) {
	switch underlying := t.Underlying().(type) {
	case *types.Struct:
		p.add(subject, "var _ = %s{}", name)
		isOpaque := true
		for field := range underlying.Fields() {
			if field.Exported() {
				isOpaque = false
				p.add(subject+"."+field.Name(), "var _ *%s = &(&%s{%s: *new(%[1]s)}).%[3]s", p.spell(field.Type()), name, field.Name())
			}
		}
		// A program has only pointers to a struct without exported fields.
		if types.Comparable(t) && !isOpaque {
			p.add(subject+" is comparable", "var _ map[%s]bool", name)
		}
	case *types.Interface:
		// A program's own types cannot implement an unexported method, so such an interface may grow.
		if !slices.ContainsFunc(slices.Collect(underlying.Methods()), func(it *types.Func) bool { return !it.Exported() }) {
			p.add(subject+" needs no more methods", "var _ %s = *new(%s)", name, p.spell(underlying))
		}
	default:
		p.add(subject, "var _ = (*%s)(new(%s))", p.spell(underlying), name)
	}
}

func (p *program) useMethods(subject, name string, t types.Type) {
	for prefix, receiver := range map[string]types.Type{"*": t, "": types.NewPointer(t)} {
		for selection := range types.NewMethodSet(receiver).Methods() {
			if method := selection.Obj(); method.Exported() {
				signature := strings.TrimPrefix(p.spell(method.Type()), "func")
				p.add(subject+"."+method.Name(), "var _ interface{ %s%s } = %snew(%s)", method.Name(), signature, prefix, name)
			}
		}
	}
}

func (p *program) add(subject, format string, arguments ...any) {
	p.lines = append(p.lines, fmt.Sprintf(format, arguments...)+" // "+subject)
}

func (p *program) spell(t types.Type) string {
	return types.TypeString(t, p.qualify)
}

// Two packages can have the same name, so each gets a number.
func (p *program) qualify(pkg *types.Package) string {
	if p.imports[pkg.Path()] == "" {
		p.imports[pkg.Path()] = fmt.Sprint(pkg.Name(), len(p.imports))
	}
	return p.imports[pkg.Path()]
}
