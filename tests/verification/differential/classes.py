"""Draws payload classes and edits of them, and writes their source."""

from dataclasses import dataclass, replace

from tests.verification.differential.annotations import COMMON, CONSTRAINED, SCALARS, Hint, compound, draw_hint
from tests.verification.differential.values import REFUSED, Values

CHANGES = {"int": "{} + 30", "str": '{} + "!"', "Decimal": "{} * 2", "bool": "not {}", "list": "{} * 2"}
"""Applying any of these twice gives another result."""
COMPUTED = {
    "int": ["world.serial", "lambda: world.serial() + 1", "partial(World.serial, world)"],
    "str": ['lambda: f"id-{world.serial()}"', "lambda: world.tenant", 'partial(getattr, world, "tenant")'],
    "UUID": ["lambda: UUID(int=world.serial())"],
    "date": ["lambda: date.fromordinal(world.serial())"],
    "datetime": ["lambda: datetime.fromtimestamp(world.serial(), UTC)"],
    "float": ["lambda: world.serial() / 2"],
    "Decimal": ["lambda: Decimal(world.serial())"],
}
_HOOKS = ["post_init", "method", "function", "setattr", "local"]
"""The ways in which `__post_init__` or `model_post_init` gets at a field."""
_PYDANTIC = ["after", "before", "wrap", "AfterValidator", "BeforeValidator", "model_after", "model_after"] * 2 + _HOOKS
VALIDATORS = {"dataclass": _HOOKS, "pydantic": _PYDANTIC, "model": _PYDANTIC}
SETTINGS = ["populate_by_name", "validate_default", "str_strip_whitespace", "str_to_lower", "use_enum_values"]
UNDECLARED = "Beta"
"""The one class that does not declare `__amends_stable__`."""
EDITS = ("add", "add required", "remove", "rename", "retype", "default", "optional", "reorder")


@dataclass(frozen=True)
class Field:
    """A field. Its name is unique in the module, and `default` holds the arguments of `field` or `Field`."""

    name: str
    hint: Hint
    default: str = ""
    alias: str = ""
    hidden: bool = False
    validator: str = ""
    changes: bool = False
    never_given: bool = False

    @property
    def argument(self):
        return self.alias or self.name

    @property
    def checks(self):
        return bool(self.validator) and not self.changes


@dataclass(frozen=True)
class Class:
    """`kind` is dataclass, pydantic (its dataclass) or model. An `opaque` class has a validator of its raw input."""

    name: str
    kind: str
    own: tuple[Field, ...]
    base: str = ""
    frozen: bool = False
    opaque: bool = False
    setting: str = ""
    first_format: bool = True

    @property
    def hint(self):
        return Hint("class", self.name, self.name, member=self.name.lower(), first_format=self.first_format)


class Schema(dict):
    """The classes of one module, by name."""

    def fields(self, name):
        found = self[name]
        return (*(self.fields(found.base) if found.base else ()), *found.own)

    def source(self):
        return "\n\n".join(_class_source(each, self) for each in self.values())


def draw_schema(dice):
    """The classes share a few annotations, so that their fields can be bound to each other."""
    schema = Schema()
    pool = []
    count = 0
    for name in ("Alpha", "Beta", "Gamma", "Delta")[: 2 + dice.below(3)]:
        base = dice.choice(list(schema.values())) if schema and dice.chance(15) else None
        kind = base.kind if base else dice.choice(["dataclass", "model", "dataclass", "model", "pydantic"])
        frozen, opaque = (base.frozen, base.opaque) if base else (dice.chance(20), kind == "model" and dice.chance(5))
        setting = base.setting if base else dice.choice(SETTINGS) if kind != "dataclass" and dice.chance(30) else ""
        if opaque and setting == "use_enum_values":
            setting = ""  # Its validator gets dicts, so the setting reaches nested dataclasses, as it does from JSON.
        owner = Class(name, kind, (), base.name if base else "", frozen, opaque, setting)
        fields = []
        for _ in range(1 + dice.below(4)):
            if pool and dice.chance(45):
                hint = dice.choice(pool)
                hint = compound("optional", hint) if dice.chance(15) and hint.form in ("scalar", "list") else hint
            else:
                pool.append(hint := draw_hint(dice, [each.hint for each in schema.values()]))
            fields.append(_draw_field(dice, schema, owner, f"f{count}", hint))
            count += 1
        first_format = kind != "model" and all(each.hint.first_format for each in [*fields, *filter(None, [base])])
        schema[name] = replace(owner, own=tuple(fields), first_format=first_format)
    return schema


def _draw_field(dice, schema, owner, name, hint):
    is_pydantic = owner.kind != "dataclass"
    field = Field(name, hint)
    if is_pydantic and not owner.opaque and dice.chance(15):
        field = Field(name, hint := dice.choice(CONSTRAINED))
    elif _change(hint) and dice.chance(30):
        changes = hint.bare.key not in REFUSED or dice.chance(60)
        field = replace(field, validator=dice.choice(VALIDATORS[owner.kind]), changes=changes)
    if dice.chance(55):
        field = replace(field, default=_draw_default(dice, schema, owner, field))
    alias = f"{name}Alias" if owner.kind == "model" and dice.chance(15) else ""
    return replace(field, alias=alias, hidden=dice.chance(4))


def _draw_default(dice, schema, owner, field):
    hint = field.hint
    if hint.text in COMPUTED and dice.chance(12):
        return f"default_factory={dice.choice(COMPUTED[hint.text])}"
    source = Values(dice, schema).of_field(field).source
    if source in ("[]", "{}") and dice.chance(50):
        return f"default_factory={'list' if source == '[]' else 'dict'}"
    is_plain = owner.kind == "model" or source == "None" or hint.bare in COMMON
    return f"default={source}" if is_plain and dice.chance(80) else f"default_factory=lambda: {source}"


def _change(hint):
    return CHANGES.get("list" if hint.bare.form == "list" else hint.bare.key)


def draw_edit(dice, schema):
    """Return the schema after one edit, and the old and new name of a renamed field."""
    defaults = " ".join(field.default for each in schema.values() for field in each.own)
    owner = dice.choice(list(schema.values()))
    editable = [each for each in owner.own if not (each.validator or each.hidden or each.hint.invalid)]
    family = [name for name in schema if owner.own[0] in schema.fields(name)]
    edit = dice.choice(EDITS if editable and not any(name in defaults for name in family) else ("add", "reorder"))
    renamed = {}
    if edit == "reorder":
        own = owner.own[::-1]
    elif edit.startswith("add"):
        added = Field("f99", draw_hint(dice, []), never_given=edit == "add")
        own = (*owner.own, replace(added, default=_draw_default(dice, schema, owner, added) if edit == "add" else ""))
    else:
        old = new = dice.choice(editable)
        if edit == "rename":
            new = replace(old, name="f99", alias="")
            renamed = {old.name: "f99", "f99": old.name}
        elif edit == "retype":
            new = replace(old, hint=SCALARS["bytes" if "int" in old.hint.key else "int"], default="")
        elif edit == "default" and _has_stored_default(old):
            new = replace(old, default=_draw_default(dice, schema, owner, old))
        elif edit == "optional" and old.hint.form not in ("optional", "json"):
            new = replace(old, hint=compound("optional", old.hint))
        own = tuple(new if each is old else each for each in owner.own if each is not old or edit != "remove")
    return Schema(schema | {owner.name: replace(owner, own=own)}), renamed


def _has_stored_default(field):
    """The participant supplies a secret default or a factory's, so an edit of those reaches running sagas."""
    return "Secret" not in field.hint.text and "lambda" not in field.default and not _names_class(field.hint)


def _names_class(hint):
    return hint.form == "class" or any(map(_names_class, hint.parts))


def _class_source(owner, schema):
    body = [_field_source(owner, each) for each in owner.own]
    if owner.name != UNDECLARED:
        body.append(f"__amends_stable__ = {_stable_fields(owner, schema)!r}")
    settings = f"arbitrary_types_allowed=True{owner.setting and f', {owner.setting}=True'}"
    if owner.kind == "model":
        head = f"class {owner.name}({owner.base or 'pydantic.BaseModel'}):"
        body.append(f"model_config = pydantic.ConfigDict({settings}, frozen={owner.frozen})")
    else:
        config = f", config=pydantic.ConfigDict({settings})" if owner.kind == "pydantic" else ""
        decorator = (
            f"@{'pydantic.' if config else ''}dataclasses.dataclass(kw_only=True, frozen={owner.frozen}{config})"
        )
        head = f"{decorator}\nclass {owner.name}{f'({owner.base})' if owner.base else ''}:"
    if owner.opaque and not owner.base:
        body += ['@pydantic.model_validator(mode="before")', "@classmethod", "def raw(cls, data):", "    return data"]
    functions, methods = _validators(owner, schema)
    return "\n".join([*functions, head, *_indent(body + methods or ["pass"])]) + "\n"


def _stable_fields(owner, schema):
    """Return the fields whose default never reads `world`, even through the default of another class."""
    has_computed = any(_is_computed(field) for each in schema.values() for field in each.own)
    return tuple(
        field.name
        for field in schema.fields(owner.name)
        if not (_is_computed(field) or (has_computed and _names_class(field.hint)))
    )


def _is_computed(field):
    return "world" in field.default


def _validators(owner, schema):
    """Return the lines that go before the class, and those of its methods."""
    functions = []
    body = []
    hooked = []
    for field in owner.own:
        name = field.name
        kind = field.validator
        if kind in ("AfterValidator", "BeforeValidator"):
            functions += [f"def validate_{name}(value):", *_indent([*_statements(field), "return value"]), "", ""]
        elif kind in ("after", "before", "wrap"):
            body += [f'@pydantic.field_validator("{name}", mode="{kind}")', "@classmethod"]
            body += [f"def validate_{name}(cls, value{', handler' if kind == 'wrap' else ''}):"]
            body += _indent([*_statements(field), "return handler(value)" if kind == "wrap" else "return value"])
        elif kind == "model_after":
            body += ['@pydantic.model_validator(mode="after")', f"def validate_{name}(self):"]
            body += _indent([*_statements(field, owner), "return self"])
        elif kind == "method":
            body += [f"def validate_{name}(self):", *_indent(_statements(field, owner))]
            hooked.append(f"self.validate_{name}()")
        elif kind == "function":
            functions += [f"def validate_{name}(item):", *_indent(_statements(field, owner, "item")), "", ""]
            hooked.append(f"validate_{name}(self)")
        elif kind:
            hooked += _statements(field, owner)
    if hooked:
        hook, argument = ("model_post_init", "context") if owner.kind == "model" else ("__post_init__", "")
        inherits = owner.base and any(each.validator in _HOOKS for each in schema.fields(owner.base))
        body += [f"def {hook}(self{argument and ', '}{argument}):"]
        body += _indent([f"super().{hook}({argument})"] * bool(inherits) + hooked)
    return functions, body


def _field_source(owner, field):
    text = field.hint.text
    if field.validator in ("AfterValidator", "BeforeValidator"):
        text = f"Annotated[{text}, pydantic.{field.validator}(validate_{field.name})]"
    options = [field.default, field.alias and f'alias="{field.alias}"', "repr=False" * field.hidden]
    arguments = ", ".join(filter(None, options))
    if arguments == field.default and not arguments.startswith("default_factory"):
        return f"{field.name}: {text}{arguments.replace('default=', ' = ', 1)}"
    return f"{field.name}: {text} = {'Field' if owner.kind == 'model' else 'dataclasses.field'}({arguments})"


def _statements(field, owner=None, subject="self"):
    """Return the body of a validator of one value or, with an `owner`, of the whole object."""
    name = f"{subject}.{field.name}" if owner else "value"
    if field.checks:
        test = f"{name} == {REFUSED[field.hint.bare.key]} or world.expired"
        return [f"if {test}:", f'    raise ValueError("{field.name} is not allowed")']
    changed = _change(field.hint).format(name)
    if field.hint.bare.form == "list" and field.validator in ("method", "local"):
        line = f"{name}.extend({name})" if field.validator == "method" else f"items = {name}; items += items"
    elif owner and (owner.frozen or field.validator == "setattr"):
        line = f'{"object.__setattr__" if owner.frozen else "setattr"}({subject}, "{field.name}", {changed})'
    else:
        line = f"{name} = {changed}"
    return [f"if {name} is not None:", f"    {line}"] if field.hint.form == "optional" else [line]


def _indent(lines):
    return [f"    {line}" for line in lines]
