//! Asks at a terminal for what `pontoon setup` cannot detect. Without a terminal, collects the flags that are missing.

use std::io::{BufRead, Write as _};

use node_api::error::{Exit, UserError};

pub struct Questions<'a> {
    /// `None` without a terminal.
    input: Option<&'a mut dyn BufRead>,
    missing: Vec<String>,
}

impl<'a> Questions<'a> {
    pub fn new(input: Option<&'a mut dyn BufRead>) -> Questions<'a> {
        Questions { input, missing: Vec::new() }
    }

    /// Asks until `parse` accepts the answer. Without a terminal, notes that `flag` is missing and returns `None`.
    pub fn require<T>(
        &mut self,
        flag: &str,
        question: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, UserError> {
        if self.input.is_none() {
            self.missing.push(format!("{flag}: {question}"));
        }
        self.offer(&format!("{question} ({flag})"), parse)
    }

    /// Like `require`, for a question that has a default.
    pub fn offer<T>(
        &mut self,
        question: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, UserError> {
        let Some(input) = &mut self.input else { return Ok(None) };
        loop {
            // The answer is read even if the question cannot be shown.
            let _ = write!(std::io::stderr(), "\n{question}\n> ");
            let mut line = String::new();
            if !matches!(input.read_line(&mut line), Ok(1..)) {
                return Err(UserError::new(Exit::Interrupted, "no answer; nothing was written"));
            }
            match parse(line.trim()) {
                Ok(value) => return Ok(Some(value)),
                Err(why) => eprintln!("{why}"),
            }
        }
    }

    /// Asks for yes, the default, or no. Returns `None` without a terminal.
    pub fn confirm(&mut self, question: &str) -> Result<Option<bool>, UserError> {
        self.offer(&format!("{question} [Y/n]"), |answer| match answer.to_ascii_lowercase().as_str() {
            "" | "y" | "yes" => Ok(true),
            "n" | "no" => Ok(false),
            _ => Err("answer yes or no".to_owned()),
        })
    }

    /// Returns the error that names all missing flags.
    pub fn unanswered(&self) -> UserError {
        UserError::usage("setup cannot detect everything; nothing was written")
            .why(self.missing.join("\n"))
            .hint("add these flags, or run it at a terminal")
    }
}
