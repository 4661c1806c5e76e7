//! The completion script for PowerShell 5.0 and later.

use super::{Tool, ValueHint, quoted};

const BEGIN: &str = r#"# PowerShell completion for @TOOL@. To load it: @TOOL@ completion powershell | Out-String | Invoke-Expression
Register-ArgumentCompleter -Native -CommandName '@TOOL@' -ScriptBlock {
    param($word, $ast, $position)
    $at = ''
    $flag = ''
    $elements = @($ast.CommandElements | Select-Object -Skip 1 | Where-Object { $_.Extent.EndOffset -lt $position })
    foreach ($element in $elements) {
        $text = $element.ToString()
        if ($flag) { $flag = ''; continue }
        if (@(@VALUED@) -ccontains $text) { $flag = $text; continue }
        if ($text.StartsWith('-')) { continue }
        $next = "$at $text".Trim()
        if (@(@PLACES@) -ccontains $next) { $at = $next }
    }
    $found = @()
    $file = $false
    if ($flag) {
        if (@(@PATHS@) -ccontains $flag) { $file = $true }
@CHOICES@    } else {
        switch -CaseSensitive ($at) {
"#;
const END: &str = r#"        }
    }
    if ($file -and -not $word.StartsWith('-')) {
        [System.Management.Automation.CompletionCompleters]::CompleteFilename($word)
        return
    }
    $found | Where-Object { $_[0].StartsWith($word) -and ($word -or -not $_[0].StartsWith('-')) } | ForEach-Object {
        [System.Management.Automation.CompletionResult]::new($_[0], $_[0], 'ParameterValue', $_[1])
    }
}
"#;

pub(super) fn script(tool: &Tool) -> String {
    let list = |names: &[String]| {
        names.iter().map(|name| quoted(name, "''")).collect::<Vec<_>>().join(", ")
    };
    let commands: Vec<String> = tool.commands().into_iter().map(str::to_owned).collect();
    let choices = tool.choices().into_iter().map(|(flags, words)| {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        format!(
            "        if (@({}) -ccontains $flag) {{ $found = @({}) | ForEach-Object {{ , @($_, $_) }} }}\n",
            list(&flags),
            list(&words)
        )
    });
    let is_path = |value| matches!(value, ValueHint::Directory | ValueHint::File);
    let mut script = BEGIN
        .replace("@VALUED@", &list(&tool.flags_with(|value| value != ValueHint::Nothing)))
        .replace("@PLACES@", &list(&commands))
        .replace("@PATHS@", &list(&tool.flags_with(is_path)))
        .replace("@CHOICES@", &choices.collect::<String>());
    for context in &tool.contexts {
        let flags = context.flags.iter().map(|flag| (format!("--{}", flag.name), flag.help));
        let words = context.words.iter().map(|(word, about)| ((*word).to_owned(), *about));
        let pairs = words.chain(flags).map(|(word, about)| {
            // A tooltip must not be empty.
            let about = if about.is_empty() { &word } else { about };
            format!("@({}, {})", quoted(&word, "''"), quoted(about, "''"))
        });
        script += &format!(
            "            {} {{ $file = ${}; $found = @({}) }}\n",
            quoted(&context.command_path, "''"),
            context.takes_file,
            pairs.collect::<Vec<_>>().join(", "),
        );
    }
    (script + END).replace("@TOOL@", tool.name)
}
