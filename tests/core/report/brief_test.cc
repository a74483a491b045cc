#include "millrace/core/report/brief.h"

#include <gtest/gtest.h>

#include "millrace/base/counted.h"
#include "millrace/base/rate.h"

namespace millrace {
namespace {

TEST(NoteLines, HaveOneLabel) {
  EXPECT_EQ(note_lines("a"), "note: a");
  EXPECT_EQ(note_lines("note: a"), "note: a");
  EXPECT_EQ(note_lines("warning: a\nb"), "warning: a\nwarning:   b");
}

TEST(NoteLines, BreakAt100ColumnsAndPreferAClause) {
  const std::string word(92, 'x');
  EXPECT_EQ(note_lines(word + " y"), "note: " + word + " y");
  EXPECT_EQ(note_lines(word + " y z"), "note: " + word + " y\nnote:   z");
  const std::string clause = std::string(80, 'x') + ";";
  EXPECT_EQ(note_lines(clause + " set another key"),
            "note: " + clause + "\nnote:   set another key");
}

TEST(NoteLines, KeepPathsAndCommandsWhole) {
  const std::string start(85, 'x');
  const std::string first = "note: " + start + "\nnote:   ";
  const std::string spaced = start + " ";
  for (const std::string& whole :
       std::vector<std::string>{"`run a b c d e`", "--set 'a=[1, 2]'", std::string(120, 'p')}) {
    EXPECT_EQ(note_lines(spaced + whole), first + whole);
  }
}

TEST(ProgressBar, FillsWithTheSteps) {
  StepEvent event;
  event.step = 9;
  EXPECT_EQ(progress_bar(event), "epoch 1 step 9  loss 0.0000");
  event.total_steps = 20;
  event.samples_per_s = 0.04;
  event.time_left_s = 3700;
  EXPECT_EQ(progress_bar(event),
            "epoch 1 [####......]  45%  loss 0.0000  0.04 samples/s  1:01:40 left");
  event.step = 20;
  EXPECT_EQ(progress_bar(event), "epoch 1 [##########] 100%  loss 0.0000  0.04 samples/s");
}

TEST(EvaluationFigures, OfARegressionHaveNoAccuracy) {
  const EvalEvent event{.loss = 0.25, .rmse = 48213.2};
  EXPECT_EQ(evaluation_figures(event), "test RMSE 48213, loss 0.2500");
  EXPECT_EQ(main_figure(event), "RMSE 48213");
}

TEST(NumbersInText, RatesKeepTheirDigitsAndNounsAgree) {
  EXPECT_EQ(format_rate(0.001234), "0.00123");
  EXPECT_EQ(format_rate(99.99), "100");
  EXPECT_EQ(format_rate(123456.7), "123457");
  EXPECT_EQ(counted(1, "process"), "1 process");
  EXPECT_EQ(counted(2, "process"), "2 processes");
  EXPECT_EQ(counted(2, "microbatch"), "2 microbatches");
  EXPECT_EQ(counted(2, "epoch"), "2 epochs");
}

}  // namespace
}  // namespace millrace
