//! Reduces an item to the parts on which other crates can depend.

use syn::{Attribute, Fields, ImplItem, Item, ItemImpl, TraitItem, Visibility, parse_quote};

/// Returns whether there is an attribute `#[name(argument)]`.
pub fn has(attributes: &[Attribute], name: &str, argument: &str) -> bool {
    let mut named = attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident(name));
    named.any(|attribute| {
        attribute
            .parse_args::<syn::Ident>()
            .is_ok_and(|found| found == argument)
    })
}

pub fn is_public(visibility: &Visibility, attributes: &[Attribute]) -> bool {
    matches!(visibility, Visibility::Public(_)) && !has(attributes, "cfg", "test")
}

/// Returns the name of an item, and whether it is public.
pub fn name_of(item: &Item) -> Option<(String, bool)> {
    let (name, visibility, attributes) = match item {
        Item::Const(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Enum(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Fn(item) => (&item.sig.ident, &item.vis, &item.attrs),
        Item::Mod(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Static(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Struct(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Trait(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Type(item) => (&item.ident, &item.vis, &item.attrs),
        _ => return None,
    };
    Some((name.to_string(), is_public(visibility, attributes)))
}

fn strip_fields(fields: &mut Fields) {
    let mut has_private = false;
    for field in fields
        .iter_mut()
        .filter(|field| !is_public(&field.vis, &field.attrs))
    {
        (field.vis, field.ty, has_private) = (Visibility::Inherited, parse_quote!(_), true);
    }
    if let (Fields::Named(fields), true) = (fields, has_private) {
        fields.named = fields
            .named
            .iter()
            .filter(|field| is_public(&field.vis, &field.attrs))
            .cloned()
            .collect();
        fields.named.push(parse_quote!(private_fields: _));
    }
}

/// Returns one `impl` for each public member, so that the snapshot doesn't depend on the file that contains it.
pub fn members(block: &ItemImpl) -> Vec<String> {
    let with = |items: Vec<ImplItem>| {
        declaration(Item::Impl(ItemImpl {
            items,
            ..block.clone()
        }))
    };
    if block.trait_.is_some() {
        return vec![with(
            block
                .items
                .iter()
                .filter(|item| matches!(item, ImplItem::Type(_)))
                .cloned()
                .collect(),
        )];
    }
    let public = block.items.iter().filter_map(|item| match item.clone() {
        ImplItem::Fn(mut method) if is_public(&method.vis, &method.attrs) => {
            method.block.stmts.clear();
            Some(ImplItem::Fn(method))
        }
        ImplItem::Const(constant) if is_public(&constant.vis, &constant.attrs) => {
            Some(item.clone())
        }
        _ => None,
    });
    public.map(|item| with(vec![item])).collect()
}

pub fn declaration(mut item: Item) -> String {
    match &mut item {
        Item::Fn(function) => function.block.stmts.clear(),
        Item::Struct(item) => strip_fields(&mut item.fields),
        Item::Trait(item) => {
            for member in &mut item.items {
                if let TraitItem::Fn(syn::TraitItemFn {
                    default: Some(block),
                    ..
                }) = member
                {
                    block.stmts.clear();
                }
            }
        }
        _ => {}
    }
    let is_one_line = matches!(item, Item::Impl(_) | Item::Fn(_));
    let text = prettyplease::unparse(&syn::File {
        shebang: None,
        frontmatter: None,
        attrs: Vec::new(),
        items: vec![item],
    });
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("///"));
    if !is_one_line {
        return lines.collect::<Vec<_>>().join("\n");
    }
    let line = lines.map(str::trim).collect::<Vec<_>>().join(" ");
    let noise = [
        ("( ", "("),
        (", )", ")"),
        (" {}", ""),
        ("(mut ", "("),
        (", mut ", ", "),
    ];
    noise
        .into_iter()
        .fold(line, |line, (from, to)| line.replace(from, to))
}

#[test]
fn only_public_parts_remain() {
    let block = syn::parse_str(
        "impl A {\n/// Text.\npub fn a(mut self) -> u8 { 1 } pub(crate) fn b() {} }",
    );
    assert_eq!(
        members(&block.unwrap()),
        ["impl A { pub fn a(self) -> u8 }"]
    );
    let item = syn::parse_str("pub struct A { a: u8, pub b: u8, pub(crate) c: u8 }");
    assert_eq!(
        declaration(item.unwrap()),
        "pub struct A {\n    pub b: u8,\n    private_fields: _,\n}"
    );
}
