//! The histories of single registers, as Knossos needs them.

use std::collections::BTreeMap;
use std::io::{self, Write};

use super::form::Form;
use super::{Function, History, Op, OpType, OpValue, codec, edn};

/// Writes one line of EDN for each register: `{:key "k", :history [...]}`. A missing key has the value `:absent`,
/// because Knossos accepts a read of `nil` in every state. Stale reads begin earlier, as in [`History::relaxed`].
pub fn write(out: &mut impl Write, history: &History) -> io::Result<()> {
    let history = history.relaxed();
    let mut keys: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in history.ops() {
        if matches!(op.f, Function::Read | Function::Write | Function::Cas) {
            keys.entry(op.key.as_deref().unwrap_or_default())
                .or_default()
                .push(op);
        }
    }
    for (key, ops) in keys {
        let register = Form::Map(vec![
            (Form::keyword("key"), Form::Str(key.to_owned())),
            (
                Form::keyword("history"),
                Form::List(ops.into_iter().map(entry).collect()),
            ),
        ]);
        edn::write_form(out, &register)?;
    }
    Ok(())
}

fn entry(op: &Op) -> Form {
    let value = match &op.value {
        OpValue::Nil if op.kind == OpType::Ok => Form::keyword("absent"),
        OpValue::Cas { old: None, new } => {
            Form::List(vec![Form::keyword("absent"), Form::Int((*new).into())])
        }
        value => codec::value_to_form(value),
    };
    Form::Map(vec![
        (Form::keyword("process"), Form::Int(op.process.into())),
        (Form::keyword("type"), Form::keyword(op.kind.name())),
        (Form::keyword("f"), Form::keyword(op.f.name())),
        (Form::keyword("value"), value),
        (Form::keyword("index"), Form::Int(op.index.into())),
    ])
}

#[cfg(test)]
mod tests {
    use crate::history::edn;

    #[test]
    fn each_key_has_its_own_history_in_which_absence_is_a_value() {
        let text = r#"{:process 0, :type :invoke, :f :read, :key "a", :value nil}
            {:process 1, :type :invoke, :f :cas, :key "b", :value [nil 1]}
            {:process 0, :type :ok, :f :read, :key "a", :value nil}"#;
        let mut out = Vec::new();
        super::write(&mut out, &edn::read(text.as_bytes()).unwrap()).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "{:key \"a\", :history [{:process 0, :type :invoke, :f :read, :value nil, :index 0} \
             {:process 0, :type :ok, :f :read, :value :absent, :index 2}]}\n\
             {:key \"b\", :history [{:process 1, :type :invoke, :f :cas, :value [:absent 1], :index 1}]}\n"
        );
    }
}
