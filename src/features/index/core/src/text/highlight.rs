//! Excerpts that show where a text matches a search: `…a <mark>red</mark> desk <mark>lamp</mark> with…`.

use std::cmp::Reverse;
use std::ops::Range;

use super::plan::SearchPlan;
use super::words::Analyser;

/// Returns an excerpt of a field as HTML, or `None` if it has no match. A list field has several `texts`. The excerpt is
/// then from the first one that shows the most distinct phrases.
pub(super) fn excerpt(analyser: Analyser, search: &SearchPlan, texts: &[String]) -> Option<String> {
    let mut best_html = None;
    let mut best_phrase_count = 0;
    for text in texts {
        let (ranges, words): (Vec<_>, Vec<_>) = analyser.words(text).into_iter().unzip();
        let marks = marks(search, &words);
        if let Some((phrase_count, window)) = best_window(&marks, search.highlight_words)
            && phrase_count > best_phrase_count
        {
            best_phrase_count = phrase_count;
            best_html = Some(html(text, &ranges, &marks, window));
        }
    }
    best_html
}

/// Returns the *mark* of each word: a bit set of the required phrases that it belongs to, or 0 if it doesn't match.
fn marks(search: &SearchPlan, words: &[String]) -> Vec<u32> {
    let mut marks = vec![0; words.len()];
    for (bit, phrase) in search.required.iter().enumerate() {
        for (start, window) in words.windows(phrase.0.len()).enumerate() {
            let mut pairs = phrase.0.iter().zip(window);
            if pairs.all(|(wanted, word)| wanted.matches(word)) {
                for mark in &mut marks[start..start + window.len()] {
                    *mark |= 1 << bit;
                }
            }
        }
    }
    marks
}

/// Chooses the *window*: the at most `max_words` words that the excerpt shows, with the matches in the middle. Returns
/// its number of distinct phrases, and the positions of its words.
fn best_window(marks: &[u32], max_words: usize) -> Option<(u32, Range<usize>)> {
    let size = max_words.min(marks.len());
    let window_at = |start: usize| &marks[start..marks.len().min(start + size)];
    let phrase_count = |start: usize| {
        let phrase_bits = window_at(start)
            .iter()
            .fold(0_u32, |bits, mark| bits | mark);
        phrase_bits.count_ones()
    };

    // Start at the match that is followed by the most phrases.
    let matches = (0..marks.len()).filter(|word| marks[*word] != 0);
    let first_match = matches.min_by_key(|word| Reverse(phrase_count(*word)))?;

    // Move half of the words after the window's last match to the front.
    let last_match = window_at(first_match).iter().rposition(|mark| *mark != 0)?;
    let spare_words = size - 1 - last_match;
    let start = first_match
        .saturating_sub(spare_words / 2)
        .min(marks.len() - size);
    Some((phrase_count(first_match), start..start + size))
}

/// Formats the words in `window`. `ranges` has the position of each word in `text`.
fn html(text: &str, ranges: &[Range<usize>], marks: &[u32], window: Range<usize>) -> String {
    // An ellipsis marks each side on which the excerpt is cut off.
    let (mut done, before) = if window.start == 0 {
        (0, "")
    } else {
        (ranges[window.start].start, "…")
    };
    let (end, after) = if window.end == ranges.len() {
        (text.len(), "")
    } else {
        (ranges[window.end - 1].end, "…")
    };
    let mut html = before.to_owned();
    for word in window {
        if marks[word] == 0 {
            continue;
        }
        let range = ranges[word].clone();
        // Several words can share a range.
        let Some(between) = text.get(done..range.start) else {
            continue;
        };
        done = range.end;
        html += &format!("{}<mark>{}</mark>", escape(between), &text[range]);
    }
    html + escape(&text[done..end]).as_str() + after
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
        .replace('\'', "&#39;")
}
