mod allocation;
mod edits;
