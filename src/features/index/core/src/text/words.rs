//! Splits the texts of rows and of searches into words.
//!
//! ```text
//! Java™ CAFÉS, 東京
//! Java | CAFÉS | 東京        runs of letters, numbers and marks
//! Java | CAFÉS | 東 | 京     Unicode's word boundaries
//! java | cafés | 東 | 京     NFKC, and lower case
//! java | cafe | 東 | 京      stems if requested, and then no accents
//! ```
//!
//! Splitting comes first, because normalisation turns symbols such as `™` into letters.

use std::borrow::Cow;
use std::ops::Range;

use frostem::{Algorithm, Stemmer};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};
use icu_properties::props::{DefaultIgnorableCodePoint, GeneralCategory, GeneralCategoryGroup};
use icu_properties::{CodePointMapData, CodePointSetData};
use itertools::Itertools;
use unicode_segmentation::UnicodeSegmentation;

use kvorum_definitions::index::{IndexDefinition, Language};

/// The limit for the text of a row, before and after normalisation.
pub(crate) const MAX_TEXT_BYTES: usize = 256 * 1024;
/// Longer words are not stemmed.
const MAX_STEMMED_BYTES: usize = 128;
const SOFT_HYPHEN: char = '\u{ad}';

/// Raise this number when the rules for words or the encoding of segments change.
const FORMAT: u32 = 1;
/// The libraries that determine the contents of segments. A test compares their versions with `Cargo.lock`.
const LIBRARIES: [(&str, &str); 4] = [
    ("bitpacking", "0.9"),
    ("icu_normalizer", "2.4"),
    ("icu_properties", "2.4"),
    ("unicode-segmentation", "1.14"),
];
const STEMMING_LIBRARY: (&str, &str) = ("frostem", "3.20261223");

/// Returns the versions of the rules and libraries with which this node would build a `text` index.
pub fn text_format(definition: &IndexDefinition) -> String {
    let libraries = LIBRARIES
        .into_iter()
        .chain(definition.spec().stemming.map(|_| STEMMING_LIBRARY));
    let libraries = libraries
        .map(|(name, version)| format!("{name} {version}"))
        .join(", ");
    let (major, minor, _) = char::UNICODE_VERSION;
    format!("format {FORMAT}, Unicode {major}.{minor}, {libraries}")
}

/// Finds the normalised words of texts. The default has no stemming.
#[derive(Clone, Copy, Default)]
pub(crate) struct Analyser(Option<Stemmer>);

impl Analyser {
    pub(crate) fn of(definition: &IndexDefinition) -> Self {
        Self(
            definition
                .spec()
                .stemming
                .map(|language| Stemmer::new(algorithm(language))),
        )
    }

    /// Returns the words of a row, with one line for each field, and a space after each word. A second space separates
    /// the elements of a list, so that no phrase spans them. Returns `None` beyond [`MAX_TEXT_BYTES`].
    pub(crate) fn row_words(self, fields: &[Vec<String>]) -> Option<String> {
        let text_bytes: usize = fields.iter().flatten().map(String::len).sum();
        if text_bytes > MAX_TEXT_BYTES {
            return None;
        }
        let mut words = String::with_capacity(text_bytes + 2 * fields.len());
        let mut word_bytes = 0;
        for texts in fields {
            for text in texts {
                // If an earlier element of the list had words, put the second space before the first word of this one.
                let mut needs_gap = words.ends_with(' ');
                self.for_each_word(text, |_, word| {
                    if std::mem::take(&mut needs_gap) {
                        words.push(' ');
                    }
                    words.push_str(word);
                    words.push(' ');
                    word_bytes += word.len();
                });
            }
            words.push('\n');
        }
        (word_bytes <= MAX_TEXT_BYTES).then_some(words)
    }

    /// Returns each word with its byte range in `text`. Words that come from one character, such as `½`, share a range.
    pub(super) fn words(self, text: &str) -> Vec<(Range<usize>, String)> {
        let mut words = Vec::new();
        self.for_each_word(text, |range, word| words.push((range, word.to_owned())));
        words
    }

    /// Calls `visit` with the byte range and the normalised form of each word.
    pub(super) fn for_each_word(self, text: &str, mut visit: impl FnMut(Range<usize>, &str)) {
        let mut end = 0;
        let mut lower = String::new();
        while let Some(skipped) = text[end..].find(is_in_word) {
            // Find the next run of letters, numbers and marks.
            let start = end + skipped;
            end = match text[start..].find(|letter| !is_in_word(letter)) {
                Some(run_bytes) => start + run_bytes,
                None => text.len(),
            };
            let run = &text[start..end];

            // A run of ASCII characters is always a single word.
            if run.is_ascii() {
                run.clone_into(&mut lower);
                lower.make_ascii_lowercase();
                visit(start..end, &self.stem(&lower));
                continue;
            }

            for (offset, piece) in run.split_word_bound_indices() {
                let piece_range = start + offset..start + offset + piece.len();
                // Normalisation can split a piece again: `½` becomes 1, a fraction slash, and 2.
                let normalised = lower_case(piece);
                for part in normalised.split(|letter| !is_in_word(letter)) {
                    let word = without_accents(&self.stem(part));
                    if !word.is_empty() {
                        visit(piece_range.clone(), &word);
                    }
                }
            }
        }
    }

    fn stem(self, word: &str) -> Cow<'_, str> {
        if let Some(stemmer) = self.0
            && word.len() <= MAX_STEMMED_BYTES
        {
            let stem = stemmer.stem(word);
            if !stem.is_empty() {
                return stem;
            }
        }
        Cow::Borrowed(word)
    }
}

fn is_in_word(letter: char) -> bool {
    if letter.is_ascii() {
        return letter.is_ascii_alphanumeric();
    }
    let category = CodePointMapData::<GeneralCategory>::new().get(letter);
    GeneralCategoryGroup::Letter.contains(category)
        || GeneralCategoryGroup::Number.contains(category)
        || matches!(
            category,
            GeneralCategory::NonspacingMark | GeneralCategory::SpacingMark
        )
        || letter == SOFT_HYPHEN
}

/// Removes case, typographic variants and invisible characters.
fn lower_case(word: &str) -> String {
    let invisible = CodePointSetData::new::<DefaultIgnorableCodePoint>();
    let visible = word.chars().filter(|letter| !invisible.contains(*letter));
    ComposingNormalizerBorrowed::new_nfkc()
        .normalize_iter(visible)
        .flat_map(char::to_lowercase)
        .collect()
}

fn without_accents(word: &str) -> String {
    let mut plain = String::with_capacity(word.len());
    for letter in DecomposingNormalizerBorrowed::new_nfkd().normalize_iter(word.chars()) {
        match letter {
            // Unicode's blocks of combining diacritical marks.
            '\u{300}'..='\u{36f}'
            | '\u{1ab0}'..='\u{1aff}'
            | '\u{1dc0}'..='\u{1dff}'
            | '\u{20d0}'..='\u{20ff}'
            | '\u{fe20}'..='\u{fe2f}' => {}
            'ß' => plain.push_str("ss"),
            'ς' => plain.push('σ'),
            _ => plain.push(letter),
        }
    }
    plain
}

fn algorithm(language: Language) -> Algorithm {
    match language {
        Language::Arabic => Algorithm::Arabic,
        Language::Czech => Algorithm::Czech,
        Language::Danish => Algorithm::Danish,
        Language::Dutch => Algorithm::Dutch,
        Language::English => Algorithm::English,
        Language::Finnish => Algorithm::Finnish,
        Language::French => Algorithm::French,
        Language::German => Algorithm::German,
        Language::Greek => Algorithm::Greek,
        Language::Hindi => Algorithm::Hindi,
        Language::Hungarian => Algorithm::Hungarian,
        Language::Indonesian => Algorithm::Indonesian,
        Language::Italian => Algorithm::Italian,
        Language::Norwegian => Algorithm::Norwegian,
        Language::Polish => Algorithm::Polish,
        Language::Portuguese => Algorithm::Portuguese,
        Language::Romanian => Algorithm::Romanian,
        Language::Russian => Algorithm::Russian,
        Language::Spanish => Algorithm::Spanish,
        Language::Swedish => Algorithm::Swedish,
        Language::Turkish => Algorithm::Turkish,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(analyser: Analyser, text: &str) -> String {
        analyser
            .words(text)
            .into_iter()
            .map(|(_, word)| word)
            .join(" ")
    }

    #[test]
    fn words_ignore_case_accents_and_punctuation() {
        for (text, expected) in [
            ("Crème bru\u{302}lée, 2 PCS.", "creme brulee 2 pcs"),
            (
                "Ada’s wi-fi: ada@example.org",
                "ada s wi fi ada example org",
            ),
            ("STRAẞE İzmir οδός ﬁne ＡＢ", "strasse izmir οδοσ fine ab"),
            ("東京 a\0b\nc", "東 京 a b c"),
            (
                "Java™ run\u{ad}time\u{200e} note¹ ½ 1\u{fe0f}\u{20e3}",
                "java runtime note 1 1 2 1",
            ),
        ] {
            assert_eq!(words(Analyser::default(), text), expected);
        }
    }

    #[test]
    fn no_symbol_or_invisible_character_hides_an_adjacent_word() {
        use GeneralCategoryGroup as Group;
        let categories = CodePointMapData::<GeneralCategory>::new();
        let groups = [
            Group::Symbol,
            Group::Punctuation,
            Group::Separator,
            Group::Control,
            Group::Format,
        ];
        let ranges = groups
            .into_iter()
            .flat_map(|group| categories.iter_ranges_for_group(group));
        let invisible = CodePointSetData::new::<DefaultIgnorableCodePoint>().iter_ranges();
        for other in ranges.chain(invisible).flatten().filter_map(char::from_u32) {
            assert_eq!(
                words(Analyser::default(), &format!("{other}Java{other} é{other}")),
                "java e",
                "{other:?}"
            );
        }
    }

    #[test]
    fn stemmers_see_the_accents() {
        for (language, one, other) in [
            (Language::English, "Running lamps", "runs lamp"),
            (Language::French, "mangèrent", "mange\u{301}es"),
            (Language::German, "HÄUSER", "Haus"),
            (Language::Russian, "красный", "красная"),
        ] {
            let analyser = Analyser(Some(Stemmer::new(algorithm(language))));
            assert_eq!(words(analyser, one), words(analyser, other));
        }
    }

    #[test]
    fn the_stored_versions_are_those_of_the_libraries() {
        let lock = std::fs::read_to_string("../../../../Cargo.lock").unwrap();
        for (name, version) in LIBRARIES.into_iter().chain([STEMMING_LIBRARY]) {
            assert!(
                lock.contains(&format!("name = \"{name}\"\nversion = \"{version}.")),
                "{name} was updated"
            );
        }
    }
}
