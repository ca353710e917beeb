//! Parses a script. An indented line continues the one before it.
//!
//! | directive | what it does |
//! |---|---|
//! | `$ WORDS` | runs a command; there are no quotes |
//! | `answer SERVICE/METHOD JSON...` | sets the messages with which every node answers the call |
//! | `patch SERVICE/METHOD JSON` | changes fields of the first of these messages; a number as a name selects an item of a list |
//! | `after SERVICE/METHOD ...` | delays an `answer` or a `patch` until the command has made that call |
//! | `interrupt` | kills commands after their first write, for those that never end |
//! | `reset` | takes all of the above back |
//! | `file NAME` | writes the indented lines into the working directory |
//! | `unpack COMMIT` | unpacks an archive of `released/data` there |
//!
//! [`super::nodes`] describes the messages.

use super::nodes::Answer;

pub struct Entry {
    /// The lines of the directive.
    pub source: String,
    pub directive: Directive,
    /// The lines below a command, each with its line end.
    pub recorded: Vec<String>,
}

pub enum Directive {
    /// Also an empty line.
    Comment,
    Command(String),
    Answer(Answer),
    Patch(Answer),
    Interrupt,
    Reset,
    File {
        name: String,
        content: String,
    },
    Unpack(String),
}

pub fn parse(script: &str) -> Vec<Entry> {
    let mut lines = script.split_inclusive('\n').peekable();
    let mut entries = Vec::new();
    while let Some(first) = lines.next() {
        let mut source = first.to_owned();
        while let Some(line) = lines.next_if(|line| line.starts_with(' ')) {
            source += line;
        }

        let mut recorded = Vec::new();
        while let Some(line) = lines.next_if(|line| line.starts_with(['=', '|', '!', '\\'])) {
            recorded.push(line.to_owned());
        }
        entries.push(Entry { directive: directive(&source, None), source, recorded });
    }
    entries
}

fn directive(source: &str, after: Option<&str>) -> Directive {
    let (keyword, rest) = first_word(source);
    match keyword {
        "" | "#" => Directive::Comment,
        "$" => Directive::Command(rest.to_owned()),
        "answer" => Directive::Answer(answer(rest, after)),
        "patch" => Directive::Patch(answer(rest, after)),
        "after" => {
            let (method, delayed) = first_word(rest);
            directive(delayed, Some(method))
        }
        "interrupt" => Directive::Interrupt,
        "reset" => Directive::Reset,
        "file" => {
            let (name, content) = first_word(rest);
            let content = content.lines().map(|line| line.trim_start().to_owned() + "\n").collect();
            Directive::File { name: name.to_owned(), content }
        }
        "unpack" => Directive::Unpack(rest.to_owned()),
        _ => panic!("unknown directive: {source}"),
    }
}

fn answer(source: &str, after: Option<&str>) -> Answer {
    let (method, json) = first_word(source);
    let messages: Result<_, _> = serde_json::Deserializer::from_str(json).into_iter().collect();
    Answer {
        method: method.to_owned(),
        after: after.map(str::to_owned),
        messages: messages.unwrap_or_else(|error| panic!("{error}: {source}")),
    }
}

fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim())
}
