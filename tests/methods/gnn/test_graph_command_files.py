from commanding import assert_input_survives, write_inputs


def test_no_table_beside_an_edge_list_is_overwritten():
    write_inputs()
    assert_input_survives("profile run.toml --set data.name=graph --set data.path=edges.csv -o", "t.csv")
