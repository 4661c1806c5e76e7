//! The completion script for zsh 5.0 and later.

use super::{Tool, ValueHint, case_pattern, long_names, quoted};

const BEGIN: &str = r#"#compdef @TOOL@
# zsh completion for @TOOL@. To load it: source <(@TOOL@ completion zsh)
_@TOOL@() {
    local at="" flag="" word file=""
    local -i place
    local -a commands flags
    for (( place = 2; place < CURRENT; place++ )); do
        if [[ -n $flag ]]; then
            flag=""
            continue
        fi
        word=${words[place]}
        case $word in
            (@VALUED@) flag=$word ;;
            (-*) ;;
            (*)
                case "${at:+$at }$word" in
                    (@PLACES@) at="${at:+$at }$word" ;;
                esac
                ;;
        esac
    done
    word=${words[CURRENT]}
    case ${word%%=*} in
        (@KNOWN@) if compset -P "${word%%=*}="; then flag=${word%%=*}; fi ;;
    esac
    case $flag in
        ("") ;;
        (@FOLDERS@) _files -/; return ;;
        (@FILES@) _files; return ;;
@CHOICES@        (*) return 1 ;;
    esac
    case $at in
"#;
const END: &str = r#"    esac
    if [[ ${words[CURRENT]} == -* ]]; then
        _describe -o flag flags
    elif [[ -n $file ]]; then
        _files
    else
        _describe command commands
    fi
}
if [[ ${funcstack[1]} == _@TOOL@ ]]; then
    _@TOOL@ "$@"
else
    compdef _@TOOL@ @TOOL@
fi
"#;

pub(super) fn script(tool: &Tool) -> String {
    let commands: Vec<String> = tool.commands().iter().map(|path| format!("\"{path}\"")).collect();
    let flags_with_values = tool.flags_with(|value| value != ValueHint::Nothing);
    let choices = tool.choices().into_iter().map(|(flags, words)| {
        format!("        ({}) compadd -- {}; return ;;\n", case_pattern(&flags), words.join(" "))
    });
    let mut script = BEGIN
        .replace("@VALUED@", &case_pattern(&flags_with_values))
        .replace("@KNOWN@", &case_pattern(&long_names(&flags_with_values)))
        .replace("@PLACES@", &case_pattern(&commands))
        .replace(
            "@FOLDERS@",
            &case_pattern(&tool.flags_with(|value| value == ValueHint::Directory)),
        )
        .replace("@FILES@", &case_pattern(&tool.flags_with(|value| value == ValueHint::File)))
        .replace("@CHOICES@", &choices.collect::<String>());
    for context in &tool.contexts {
        let commands: Vec<String> =
            context.words.iter().map(|(word, about)| described(word, about)).collect();
        let flags = context
            .flags
            .iter()
            .flat_map(|flag| flag.spellings().into_iter().map(|name| described(&name, flag.help)));
        script += &format!(
            "        ({}) commands=({}) flags=({}) file={} ;;\n",
            quoted(&context.command_path, "'\\''"),
            commands.join(" "),
            flags.collect::<Vec<_>>().join(" "),
            if context.takes_file { "yes" } else { "" },
        );
    }
    (script + END).replace("@TOOL@", tool.name)
}

/// Formats a word and its description for zsh's `_describe`.
fn described(word: &str, about: &str) -> String {
    let colon = if about.is_empty() { "" } else { ":" };
    quoted(&format!("{word}{colon}{}", about.replace(':', "\\:")), "'\\''")
}
