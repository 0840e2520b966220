// node compare.mts OLD NEW prints each change of a package that can stop a program, one on a line.
// Both arguments are modules that export the package as `api`. cluster-tests/checks/compatibility/interface_typescript.py writes them.
//
// Assignability alone accepts a removed option or argument, and rejects each class with a private field. So this program
// walks through the package's own types. The compiler decides only about primitives and the types of the standard library.
import ts from "typescript";

/**
 * The side that makes the values of a type. A type may accept more from the program. The package may add properties to its own values.
 * The name of a type has no such side: the functions that use the type decide.
 */
type Maker = "program" | "package" | "either";
const OPPOSITE = { program: "package", package: "program", either: "either" } as const;

const files = ts.sys.args;
const program = ts.createProgram(files, { strict: true, target: ts.ScriptTarget.ES2022, module: ts.ModuleKind.NodeNext, types: [] });
const checker = program.getTypeChecker();
/** The pairs of types that are being compared. A type can contain itself. */
const open: [ts.Type, ts.Type][] = [];

const [oldValues, newValues] = await Promise.all(files.map(async (file) => (await import(file)).api));
for (const finding of [...compareValues(oldValues, newValues, ""), ...compareDeclarations()]) console.log(finding);

/** Compares the exports at run time, and the methods of classes. */
function* compareValues(old: object, now: object, prefix: string): Generator<string> {
  for (const [name, { value }] of Object.entries(Object.getOwnPropertyDescriptors(old))) {
    if (!(name in now) || (value !== undefined && typeof Reflect.get(now, name) !== typeof value)) {
      yield `${prefix}${name} is missing at run time`;
    } else if (!prefix && value?.prototype) {
      yield* compareValues(value.prototype, Reflect.get(now, name).prototype ?? Object.prototype, `${name}.`);
    }
  }
}

function* compareDeclarations(): Generator<string> {
  const [old, now] = files.map(exportsOf);
  if (!old.size) throw new Error("the release has no declarations");
  if (!now.size) return yield "the package has no declarations";
  for (const [name, before] of old) {
    // tsc exports each type of the JavaScript file, also the private ones.
    if (ts.displayPartsToString(before.getDocumentationComment(checker)).startsWith("Internal:")) continue;
    const after = now.get(name);
    const kinds = [ts.SymbolFlags.Value, ts.SymbolFlags.Type].filter((kind) => before.flags & kind);
    if (!after || kinds.some((kind) => !(after.flags & kind))) {
      yield `${name} was removed`;
      continue;
    }
    if (before.flags & ts.SymbolFlags.Type) {
      const maker = before.flags & ts.SymbolFlags.Class ? "package" : "either";
      yield* compare(checker.getDeclaredTypeOfSymbol(before), checker.getDeclaredTypeOfSymbol(after), maker, name);
    }
    if (before.flags & ts.SymbolFlags.Value) yield* compareSymbols(before, after, "package", name);
  }
}

function exportsOf(file: string): Map<string, ts.Symbol> {
  const resolve = (it: ts.Symbol) => (it.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(it) : it);
  const source = program.getSourceFile(file);
  const importer = source && checker.getSymbolAtLocation(source);
  if (!importer) throw new Error(`${file} is no module`);
  const api = resolve(checker.getExportsOfModule(importer)[0]);
  return new Map(checker.getExportsOfModule(api).map((it) => [it.name, resolve(it)]));
}

function compareSymbols(old: ts.Symbol, now: ts.Symbol, maker: Maker, path: string): Generator<string> {
  return compare(checker.getTypeOfSymbol(old), checker.getTypeOfSymbol(now), maker, path);
}

/** Compares two types as unions. Each old member must stay, because a program can pass it or test for it. */
function* compare(old: ts.Type, now: ts.Type, maker: Maker, path: string): Generator<string> {
  const [before, after] = [old, now].map(membersOf);
  const changes = (a: ts.Type, b: ts.Type) => (areAlike(a, b, maker) ? [[...compareParts(a, b, maker, path)]] : []);
  for (const member of before) {
    const isAbsence = member.flags & (ts.TypeFlags.Undefined | ts.TypeFlags.Null);
    if (isAbsence && maker !== "program") continue;
    yield* fewest(after.flatMap((it) => changes(member, it))) ?? [`${path} no longer has ${checker.typeToString(member)}`];
  }
  if (maker !== "package" || old.flags & ts.TypeFlags.Void) return;
  for (const member of after) {
    yield* fewest(before.flatMap((it) => changes(it, member))) ?? [`${path} can now be ${checker.typeToString(member)}`];
  }
}

function membersOf(type: ts.Type): ts.Type[] {
  const bound = type.flags & ts.TypeFlags.TypeParameter ? (type.getConstraint() ?? checker.getUnknownType()) : type;
  return bound.isUnion() ? bound.types : [bound];
}

/** The findings of the candidate that fits best. */
function fewest(candidates: string[][]): string[] | undefined {
  return candidates.sort((a, b) => a.length - b.length)[0];
}

/** Whether the new type can stand for the old one, if its parts can. */
function areAlike(old: ts.Type, now: ts.Type, maker: Maker): boolean {
  if (isOwn(old) && isOwn(now)) return true;
  if (old.getSymbol() && old.getSymbol() === now.getSymbol()) return true;
  const isWider = checker.isTypeAssignableTo(old, now);
  if (maker !== "package") return isWider && (!isOwn(now) || isOwn(old));
  return Boolean(old.flags & ts.TypeFlags.Void) || (isWider && checker.isTypeAssignableTo(now, old) && old.flags === now.flags);
}

/** Whether the type is an object or a function that the package describes. */
function isOwn(type: ts.Type): boolean {
  if (!(type.flags & (ts.TypeFlags.Object | ts.TypeFlags.Intersection))) return false;
  const symbol = type.getSymbol();
  const isNamed = symbol && symbol.flags & (ts.SymbolFlags.Class | ts.SymbolFlags.Interface);
  return !(isNamed && symbol.declarations?.some((it) => program.isSourceFileDefaultLibrary(it.getSourceFile())));
}

function* compareParts(old: ts.Type, now: ts.Type, maker: Maker, path: string): Generator<string> {
  if (old === now || open.some(([a, b]) => a === old && b === now)) return;
  open.push([old, now]);
  if (isOwn(old) && isOwn(now)) {
    yield* compareProperties(old, now, maker, path);
    for (const kind of [ts.SignatureKind.Call, ts.SignatureKind.Construct]) {
      for (const signature of checker.getSignaturesOfType(old, kind)) {
        const overloads = checker.getSignaturesOfType(now, kind).map((it) => [...compareSignatures(signature, it, maker, path)]);
        yield* fewest(overloads) ?? [`${path} can no longer be called`];
      }
    }
  } else if (old.getSymbol() && old.getSymbol() === now.getSymbol()) {
    const [before, after] = [old, now].map((it) => checker.getTypeArguments(it as ts.TypeReference));
    for (const [index, argument] of before.entries()) yield* compare(argument, after[index], maker, `${path}<>`);
  }
  open.pop();
}

function* compareProperties(old: ts.Type, now: ts.Type, maker: Maker, path: string): Generator<string> {
  for (const before of old.getProperties()) {
    if (before.name.startsWith("#") || before.name === "prototype") continue;
    const after = now.getProperty(before.name);
    if (after) yield* compareSymbols(before, after, maker, `${path}.${before.name}`);
    else yield `${path}.${before.name} was removed`;
  }
  for (const after of maker === "program" ? now.getProperties() : []) {
    if (isRequired(after) && !isRequired(old.getProperty(after.name))) yield `${path}.${after.name} is now required`;
  }
  for (const before of checker.getIndexInfosOfType(old)) {
    const after = checker.getIndexInfosOfType(now).find((it) => it.keyType === before.keyType);
    if (after) yield* compare(before.type, after.type, maker, `${path}[]`);
    else yield `${path}[] was removed`;
  }
}

function isRequired(property: ts.Symbol | undefined): boolean {
  return property !== undefined && !(property.flags & ts.SymbolFlags.Optional);
}

/** One side makes a function and its result. The other side makes its arguments. */
function* compareSignatures(old: ts.Signature, now: ts.Signature, maker: Maker, path: string): Generator<string> {
  for (const [index, before] of old.parameters.entries()) {
    const after = now.parameters[index];
    // The compiler calls a destructured parameter __0.
    const parameter = `${path}(${before.name.replace(/^__/, "argument ")})`;
    if (after) yield* compareSymbols(before, after, OPPOSITE[maker], parameter);
    else yield `${parameter} was removed`;
  }
  if (maker === "package" && requiredCount(now) > requiredCount(old)) yield `${path} needs more arguments`;
  yield* compare(old.getReturnType(), now.getReturnType(), maker, `${path}()`);
}

function requiredCount(signature: ts.Signature): number {
  const declarations = signature.parameters.map((it) => it.valueDeclaration as ts.ParameterDeclaration);
  return declarations.filter((it) => !it.dotDotDotToken && !checker.isOptionalParameter(it)).length;
}
